"""The demo's service: a plain HTTP server that knows nothing about meshq.

It takes a second to start, works on four requests at a time for 0.2 s each, and finishes its requests on SIGTERM.
"""

import os
import signal
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SLOWDOWN = int(os.environ.get("SLOWDOWN", "1"))  # set by the demo on a busy machine
workers = threading.Semaphore(4)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with workers:
            time.sleep(0.2 * SLOWDOWN)
        body = b"done\n"
        self.send_response(int(os.environ.get("STATUS", "200")))
        self.send_header("Content-Length", str(len(body)))
        with suppress(ConnectionError):  # the client has disconnected
            self.end_headers()
            self.wfile.write(body)

    do_GET = do_POST

    def log_message(self, *_: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    daemon_threads = False  # closing the server then waits for the requests in flight
    request_queue_size = 1024  # a burst waits for a worker instead of being refused


if __name__ == "__main__":
    time.sleep(1)
    with Server(("127.0.0.1", int(os.environ["PORT"])), Handler) as server:
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever(poll_interval=0.05)
