"""Mesh DNS: resolves service names for apps. See docs/architecture.md, "Names"."""
