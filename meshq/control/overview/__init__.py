"""The live state of the mesh: `GET /v1/overview`, once or as a stream."""
