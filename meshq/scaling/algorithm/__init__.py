"""Computes the desired number of replicas. It does no I/O."""
