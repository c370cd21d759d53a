"""The outbound path: sends the local app's calls to other services."""
