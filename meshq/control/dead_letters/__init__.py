"""Listing, replaying and dropping dead letters, and returning them to external queues."""
