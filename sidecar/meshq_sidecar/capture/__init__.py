"""Transparent capture: serves the connections that the pod's nftables rules redirect (docs/internals/capture.md)."""
