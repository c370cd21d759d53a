"""The live state of the mesh behind `GET /v1/overview`, as a single response or an event stream."""
