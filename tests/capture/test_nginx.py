"""curl and nginx, with HTTP/1.1, HTTP/2 and TLS on several ports of one pod."""

import hashlib
import random

import pytest

from tests.capture.cluster import Cluster, Pod, Service

pytestmark = [pytest.mark.long, pytest.mark.needs_program("nginx")]

PORTS = {"http": 8080, "http-admin": 8081, "h2c": 8082, "http-secure": 8083}
CONFIG = """
error_log stderr; pid nginx.pid; daemon off; master_process off; user root;
events {}
http {
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  server {
    listen 8080; listen 8081; listen 8082 http2; listen 8083 ssl http2;
    ssl_certificate tls.crt; ssl_certificate_key tls.key;
    root site;
    location /private { allow 127.0.0.1; deny all; }
    location /uploads/ { dav_methods PUT DELETE; client_max_body_size 0; }
    location /redirect { return 302 /page; }
    location /cookies { add_header Set-Cookie a=1; add_header Set-Cookie b=2; return 204; }
    location /form { proxy_pass http://127.0.0.1:8080/echo; add_header Received "$http_content_length $request_body"; }
    location /echo {
      return 200 "$server_addr:$server_port $server_protocol $request_method $request_uri host=$http_host
        length=$content_length te=$http_te forwarded=$http_x_forwarded_for prefer=$http_prefer";
    }
  }
}
"""
CLIENTS = {
    "http1": ("http", 8080, "--http1.1"),
    "second-port": ("http", 8081, "--http1.1"),
    "http2": ("http", 8082, "--http2-prior-knowledge"),
    "tls": ("https", 8083, "--http2"),
}
"""The scheme, the port and curl's option."""
REQUESTS = {
    "page": ("/page", [], 200),
    "head": ("/page", ["--head"], 200),
    "not-modified": ("/page", ["--header", "If-None-Match: *"], 304),
    "range": ("/page", ["--range", "1-3"], 206),
    "missing": ("/missing", [], 404),
    "only-for-localhost": ("/private", [], 403),
    "redirect": ("/redirect", [], 302),
    "repeated-headers": ("/cookies", [], 204),
    "unnormalized-path": ("/echo//a/../%2f?", ["--path-as-is"], 200),
    "non-ascii-query": ("/echo?city=Zürich", [], 200),
    "app-headers": ("/echo", ["--header", "Prefer: respond-async", "--header", "X-Forwarded-For: 192.0.2.1"], 200),
    "post": ("/form", ["--data", "a=1"], 200),
    "empty-post": ("/form", ["--data", ""], 200),
}
"""The target, curl's options and the expected status."""


def start_nginx(pod: Pod) -> None:
    (pod.folder / "site/uploads").mkdir(parents=True)
    (pod.folder / "site/page").write_text("welcome")
    (pod.folder / "site/private").write_text("secret")
    (pod.folder / "nginx.conf").write_text(CONFIG)
    pod.start("nginx", "-p", str(pod.folder), "-c", "nginx.conf", log="nginx.log")


@pytest.fixture(scope="module")
def nginx(cluster: Cluster) -> Service:
    return cluster.deploy("nginx", PORTS, start_nginx)


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(("target", "options", "status"), REQUESTS.values(), ids=REQUESTS)
def test_response_is_unchanged(nginx: Service, client: str, target: str, options: list[str], status: int) -> None:
    scheme, port, version = CLIENTS[client]
    url = f"{scheme}://{nginx.ip}:{port}{target}"

    response = nginx.compare(lambda pod: pod.curl(url, version, *options), uses_mesh=scheme == "http")

    assert response.status == status


def test_offer_to_upgrade_to_http2_does_not_bypass_the_mesh(nginx: Service) -> None:
    response = nginx.compare(lambda pod: pod.curl(f"http://{nginx.ip}:8080/page", "--http2"))

    assert response.body == b"welcome"


@pytest.mark.parametrize("client", CLIENTS)
def test_large_file_keeps_its_length_and_content(nginx: Service, client: str) -> None:
    scheme, port, version = CLIENTS[client]
    content = random.randbytes(10 * 2**20)

    def upload_and_download(pod: Pod) -> object:
        url = f"{scheme}://{nginx.ip}:{port}/uploads/{pod.name}-{client}"
        (pod.folder / "upload").write_bytes(content)
        upload = pod.curl(url, version, "--upload-file", "upload")
        download = pod.curl(url, version)
        return upload.status, download.headers.get("content-length"), hashlib.sha256(download.body).hexdigest()

    result = nginx.compare(upload_and_download, uses_mesh=scheme == "http")

    assert result == (201, [str(len(content))], hashlib.sha256(content).hexdigest())
