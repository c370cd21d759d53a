"""HTTP that does not cross the broker: meshq's own APIs, and requests to servers outside the mesh."""
