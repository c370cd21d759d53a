"""`meshq signals`: decides how many replicas each service version needs. See docs/architecture.md, "Scaling"."""

GRPC_PORT = 3591
HTTP_PORT = 3592
HTTPS_PORT = 3593
"""Like HTTP_PORT with TLS, for the kube-apiserver."""
