"""Handles each request with a call to the service `greeter`, through the sidecar on localhost."""

from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote


class Web(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        name = quote(self.path.removeprefix("/"), safe="")
        with closing(HTTPConnection("localhost", 3600)) as sidecar:
            sidecar.request("GET", f"/v1/call/greeter/{name}")
            response = sidecar.getresponse()
            body = response.read()
        self.send_response(response.status)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("0.0.0.0", 8000), Web).serve_forever()
