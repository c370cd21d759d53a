"""The ingress gateway (`meshq gateway`), which forwards external HTTP requests to mesh services."""
