"""Adapters to the outside world: one module or package for each external library."""
