"""The error of the Kubernetes client. The sidecar image lacks the client's HTTP library, but can import this module."""


class KubernetesApiError(Exception):
    """A request to the Kubernetes API failed. The message gives the cause and the fix."""

    retry_after_seconds = 0.0
    """How long the server has asked its client to wait."""
