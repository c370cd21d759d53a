"""Benchmarks: `make bench`. They may import tests.support."""
