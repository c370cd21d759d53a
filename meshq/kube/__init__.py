"""Kubernetes support: sidecar injection, per-service credentials, cluster checks and the Helm chart."""
