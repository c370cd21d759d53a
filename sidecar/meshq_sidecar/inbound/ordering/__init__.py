"""Keeps the order of a key's messages through retries, even if another instance takes them over."""
