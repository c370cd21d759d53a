"""Decides which messages this instance fetches and starts. `controller` combines the limits in the other modules."""
