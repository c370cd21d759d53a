"""HTTP/1.1 and HTTP/2 clients and servers for the data plane, and the ASGI server of meshq's own APIs."""
