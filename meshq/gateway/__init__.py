"""`meshq gateway`: passes requests from outside the mesh to the queues of its services."""

DEFAULT_SERVICE_NAME = "gateway"
"""The gateway's service name, unless MESHQ_SERVICE overrides it."""
