"""nginx as a reverse proxy in front of an app, to compare the gateway and the sidecars with."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.servers.processes import ServerProcess, free_port, is_listening, wait_for
from tests.support.servers.requirements import require_program

START_TIMEOUT_SECONDS = 60.0
CONFIG_TEMPLATE = """
error_log stderr; pid nginx.pid; daemon off; master_process off;
events {{ worker_connections 20000; }}
http {{
  access_log off; client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  keepalive_requests 1000000000;
  # Keep bodies of 1 MB in memory, instead of writing them to temporary files.
  client_body_buffer_size 1m; proxy_buffers 16 64k;
  upstream app {{ least_conn; {servers} keepalive 64; keepalive_requests 1000000000; }}
  server {{
    listen 127.0.0.1:{port} {listen};
    {tls}
    location / {{ {module}_pass {scheme}://app; proxy_http_version 1.1; proxy_set_header Connection ""; }}
  }}
}}
"""
CLIENT_TLS = """{module}_ssl_certificate {0}/mutual.crt; {module}_ssl_certificate_key {0}/mutual.key;
    {module}_ssl_protocols TLSv1.3; {module}_ssl_trusted_certificate {0}/mutual.crt; {module}_ssl_verify on;
    {module}_ssl_name localhost;"""
SERVER_TLS = """ssl_certificate {0}/mutual.crt; ssl_certificate_key {0}/mutual.key; ssl_protocols TLSv1.3;
    ssl_client_certificate {0}/mutual.crt; ssl_verify_client on;"""


class Nginx(NamedTuple):
    port: int
    pid: int


@contextmanager
def running_nginx(
    app_ports: Sequence[int],
    folder: Path,
    client_tls: Path | None = None,
    server_tls: Path | None = None,
    max_conns: int = 0,
    is_grpc: bool = False,
) -> Iterator[Nginx]:
    """Run a single nginx process with keep-alive connections to the app's instances. Its files are written to `folder`.

    `client_tls` and `server_tls` enable mutual TLS toward the instances or on the listener. Each is a folder with a
    self-signed mutual.crt for `localhost`, and mutual.key. `max_conns` limits the concurrent requests to each instance,
    unless it is 0. nginx returns 502 while all instances are at the limit. With `is_grpc`, both sides use HTTP/2.
    """
    port = free_port()
    servers = " ".join(f"server 127.0.0.1:{app_port} max_conns={max_conns};" for app_port in app_ports)
    module = "grpc" if is_grpc else "proxy"
    scheme = "grpc" if is_grpc else "http"
    listen = "http2" if is_grpc else ""
    tls = ""
    if client_tls:
        scheme += "s"
        tls += CLIENT_TLS.format(client_tls, module=module)
    if server_tls:
        listen += " ssl"
        tls += SERVER_TLS.format(server_tls)
    config = CONFIG_TEMPLATE.format(port=port, servers=servers, listen=listen, tls=tls, module=module, scheme=scheme)
    (folder / "nginx.conf").write_text(config)
    server = ServerProcess(
        [require_program("nginx"), "-p", str(folder), "-c", "nginx.conf"], folder / "nginx.log", folder=folder
    )
    server.start()
    try:
        wait_for(lambda: is_listening(port), START_TIMEOUT_SECONDS, "nginx")
        yield Nginx(port, server.pid)
    finally:
        server.stop()
