"""The SDK's connections to its sidecar: the link, or HTTP."""
