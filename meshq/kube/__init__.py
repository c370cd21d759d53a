"""Kubernetes manifests: sidecar injection, broker permissions for services, and meshq's own programs."""
