"""A seeded simulation of a whole mesh: real sidecars, random features and faults, and virtual time.

docs/internals/simulation.md explains how to run, debug and extend it. To read it, start with `simulation.py`.
"""
