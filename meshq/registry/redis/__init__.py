"""Redis implementations of `interfaces.Registry` and `interfaces.Store`."""
