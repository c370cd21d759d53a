"""The inbound path: delivers messages from the broker to the local app."""
