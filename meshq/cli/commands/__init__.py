"""The CLI commands, with one module per command or group of related commands."""
