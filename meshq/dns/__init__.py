"""Mesh DNS: resolves service names for apps. See docs/internals/design-notes.md, "Mesh DNS"."""
