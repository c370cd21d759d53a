"""Builds the release artifacts (`make release`)."""
