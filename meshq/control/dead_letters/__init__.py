"""Listing, replaying, returning and dropping dead letters."""
