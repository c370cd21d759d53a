"""Sends requests to the app: over HTTP, or over the link of an SDK."""
