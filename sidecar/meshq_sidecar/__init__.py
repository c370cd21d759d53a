"""The meshq sidecar: sends its app's outbound calls through the broker and delivers inbound messages to it."""
