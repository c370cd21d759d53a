"""Mesh DNS: resolves service names for apps. See docs/internals/code-tour.md, "Mesh DNS"."""
