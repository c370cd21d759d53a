"""The registry's data model and rules, without I/O: instances, snapshots, route policies and load reports.

`meshq.registry` is the storage: it reads and writes these records, in Redis or in the process. Code that only
interprets the records, such as routing, needs only this package.
"""
