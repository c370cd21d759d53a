"""The sidecar's HTTP API: the app-facing API (port 3600) and the admin API (port 3601)."""
