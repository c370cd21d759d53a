"""Generators for the reference pages, JSON Schemas and screenshots in docs/."""
