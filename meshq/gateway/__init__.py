"""The ingress gateway (`meshq gateway`), which forwards external HTTP requests to mesh services."""

DEFAULT_SERVICE_NAME = "gateway"
"""The gateway's service name, unless MESHQ_SERVICE overrides it."""
