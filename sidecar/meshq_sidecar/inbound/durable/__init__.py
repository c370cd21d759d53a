"""The parts of the inbound path that only durable messages use: durable calls, events and results."""
