"""Listeners and routes from Kubernetes objects instead of the gateway's file."""
