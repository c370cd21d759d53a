"""The sending side of the mesh, used by sidecars and the control API: calls and events."""
