"""HTTP for the data plane: an HTTP/1.1 client, and a server for HTTP/1.1 and HTTP/2."""
