"""Sends jobs and events."""
