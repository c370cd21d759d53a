"""The SDK's connection to its sidecar, and the event loop thread that blocking code uses."""
