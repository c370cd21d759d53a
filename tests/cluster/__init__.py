"""Acceptance tests on a real Kubernetes cluster. README.md explains how to run them."""
