"""The `Spool` implementation, backed by an SQLite file on the pod's disk."""
