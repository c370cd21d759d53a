"""Mesh membership: this instance's registration and health, and its view of the registry."""
