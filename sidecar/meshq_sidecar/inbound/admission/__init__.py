"""Decides which messages this instance fetches and starts. Start with `controller`."""
