"""The autoscaling service (`meshq signals`), which computes a replica count for each service version.

See docs/internals/code-tour.md, "Autoscaling".
"""

GRPC_PORT = 3591
HTTP_PORT = 3592
HTTPS_PORT = 3593
"""The port that serves the same API as `HTTP_PORT` over TLS, for the kube-apiserver."""
