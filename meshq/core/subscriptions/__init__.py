"""The subscription model, its parser, its registry records, and event routing between versions."""
