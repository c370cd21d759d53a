"""Mesh DNS: resolves the names of services for apps. See docs/architecture.md, "Names"."""
