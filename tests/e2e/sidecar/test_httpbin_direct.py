"""Tests the differential test itself: httpbin does not differ from itself, and injected differences are detected."""

import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.sidecar.differential import (
    ADDED_TO_RESPONSES,
    AddressingMode,
    Case,
    Flag,
    InvalidResponseError,
    Response,
    app_host,
    compare,
    exchange,
    render,
)
from tests.e2e.sidecar.httpbin_cases import CASES

HOST = app_host(AddressingMode.PROXY, 0)


@pytest.fixture(scope="module")
def httpbin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Start httpbin and yield its port. The socket listens before gunicorn inherits it, so no wait is needed."""
    log = tmp_path_factory.mktemp("httpbin") / "gunicorn.log"
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("wb") as output:
        command = [
            "gunicorn",
            "--bind",
            f"fd://{listener.fileno()}",
            "--threads",
            "8",
            "--no-control-socket",
            "httpbin:app",
        ]
        server = subprocess.Popen(
            [sys.executable, "-m", *command], pass_fds=[listener.fileno()], stdout=output, stderr=output, cwd=log.parent
        )
        try:
            yield int(listener.getsockname()[1])
        finally:
            server.terminate()
            server.wait(20)


def request_directly(port: int, path: str, method: str = "GET", host: str = HOST) -> Response:
    return exchange(Case("planted", method, path), AddressingMode.DIRECT, port, host)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name[:60])
@pytest.mark.long  # test_httpbin_mesh.py would fail too
def test_response_comparison_finds_no_difference_between_identical_requests(httpbin: int, case: Case) -> None:
    first, second = (exchange(case, AddressingMode.DIRECT, httpbin, HOST) for _ in range(2))
    assert compare(first, second, AddressingMode.DIRECT) == []


def test_httpbin_has_at_least_90_test_cases_with_unique_names() -> None:
    assert len({case.name for case in CASES}) == len(CASES) >= 90


def with_header(response: Response, name: bytes, change: Callable[[bytes], bytes | None]) -> Response:
    """Return the response with every value of a header changed, or removed if `change` returns None."""
    changed = [(n, change(v) if n.lower() == name else v) for n, v in response.headers]
    return response._replace(headers=[(n, v) for n, v in changed if v is not None])


def simulate_mesh_response(response: Response, extra: bytes = b"") -> Response:
    """Add the mesh's three response headers, and add its request headers to the echo in the body."""
    added = [(b"Meshq-Message-Id", b"m-1"), (b"Meshq-Served-By", b"httpbin/0.10.4/i-1"), (b"Meshq-Attempt", b"1")]
    echo = response.body.replace(
        b'"Host": "httpbin.mesh"', b'"Host": "httpbin.mesh", \n    "Meshq-Attempt": "1"' + extra
    )
    echo = echo.replace(b'mesh", \n', b'mesh",\n')
    framed = with_header(response, b"content-length", lambda _: str(len(echo)).encode())
    return framed._replace(headers=[*framed.headers, *added], body=echo)


def test_response_comparison_ignores_headers_added_by_mesh(httpbin: int) -> None:
    for path in ("/html", "/headers", "/get?a=1", "/status/404"):
        response = request_directly(httpbin, path)
        assert compare(response, simulate_mesh_response(response), AddressingMode.PATH) == []


def test_response_comparison_reports_mesh_headers_in_a_response_that_bypassed_the_mesh(httpbin: int) -> None:
    response = request_directly(httpbin, "/headers")
    differences = compare(response, simulate_mesh_response(response), AddressingMode.DIRECT)
    assert [difference.split(":")[0] for difference in differences[:3]] == [
        "header meshq-attempt",
        "header meshq-message-id",
        "header meshq-served-by",
    ]
    assert differences[3].startswith("body of")


def test_response_comparison_reports_missing_or_duplicate_mesh_header(httpbin: int) -> None:
    response = request_directly(httpbin, "/html")
    whole = simulate_mesh_response(response)
    without = with_header(whole, b"meshq-attempt", lambda _: None)
    doubled = whole._replace(headers=[*whole.headers, (b"meshq-served-by", b"again")])
    assert compare(response, without, AddressingMode.HOST) == ["the mesh's meshq-attempt is not there just once"]
    assert compare(response, doubled, AddressingMode.HOST) == ["the mesh's meshq-served-by is not there just once"]


def test_response_comparison_reports_unexpected_echoed_request_header(httpbin: int) -> None:
    response = request_directly(httpbin, "/headers")
    differences = compare(
        response, simulate_mesh_response(response, b',\n    "X-Slipped-In": "1"'), AddressingMode.PATH
    )
    assert len(differences) == 1
    assert "X-Slipped-In" in differences[0]


ADDED = (("Meshq-Caller", "shopper"), ("Tracestate", "mesh=1"), ("Traceparent", "00-1"))
TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def request_echo(
    port: int, *headers: tuple[str, str], chunked: bool = False, raw: frozenset[Flag] = frozenset()
) -> Response:
    """Return httpbin's echo of a POST with these headers. It depends only on the headers and the framing."""
    return exchange(Case("echo", "POST", "/post", headers, b"same", chunked, raw), AddressingMode.DIRECT, port, HOST)


def through_mesh(response: Response) -> Response:
    return response._replace(headers=[*response.headers, *((name, b"1") for name in ADDED_TO_RESPONSES)])


def test_response_comparison_ignores_mesh_request_headers_and_changed_body_framing(httpbin: int) -> None:
    arrived = through_mesh(request_echo(httpbin, *ADDED))
    expecting = frozenset[Flag]({"expect-continue"})
    for sent in (request_echo(httpbin), request_echo(httpbin, chunked=True), request_echo(httpbin, raw=expecting)):
        assert compare(sent, arrived, AddressingMode.PROXY) == []
    assert (
        compare(
            request_echo(httpbin, ("Traceparent", TRACE)),
            through_mesh(request_echo(httpbin, ("Traceparent", TRACE))),
            AddressingMode.PORT,
        )
        == []
    )


def test_response_comparison_reports_content_length_replaced_by_chunked_encoding(httpbin: int) -> None:
    assert (
        len(compare(request_echo(httpbin), through_mesh(request_echo(httpbin, chunked=True)), AddressingMode.PORT)) == 1
    )


@pytest.mark.parametrize("name", ["Meshq-Key", "Tracestate", "Idempotency-Key"])
def test_response_comparison_reports_changed_or_lost_caller_header(httpbin: int, name: str) -> None:
    sent = request_echo(httpbin, (name, "the caller's"))
    for arrived in (request_echo(httpbin, (name, "another")), request_echo(httpbin)):
        assert len(compare(sent, through_mesh(arrived), AddressingMode.PATH)) == 1


def test_response_comparison_allows_new_span_id_but_not_new_trace_id(httpbin: int) -> None:
    sent = request_echo(httpbin, ("Traceparent", TRACE))
    next_span = request_echo(httpbin, ("Traceparent", TRACE.replace("00f067aa0ba902b7", "b7ad6b7169203331")))
    other_trace = request_echo(httpbin, ("Traceparent", TRACE.replace("4bf92f3577b34da6", "0af7651916cd43dd")))
    assert compare(sent, through_mesh(next_span), AddressingMode.PATH) == []
    assert len(compare(sent, through_mesh(other_trace), AddressingMode.PATH)) == 1
    assert len(compare(sent, next_span, AddressingMode.DIRECT)) == 1


def test_response_comparison_reports_changed_status(httpbin: int) -> None:
    response = request_directly(httpbin, "/status/201")
    assert compare(response, response._replace(status=200), AddressingMode.DIRECT) == ["status 201 became 200"]


def test_response_comparison_reports_dropped_header(httpbin: int) -> None:
    response = request_directly(httpbin, "/etag/abc")
    assert compare(response, with_header(response, b"etag", lambda _: None), AddressingMode.DIRECT) == [
        "header etag: [b'abc'] became None"
    ]


def test_response_comparison_reports_a_changed_content_length_in_a_head_response(httpbin: int) -> None:
    response = request_directly(httpbin, "/html", "HEAD")
    assert len(compare(response, with_header(response, b"content-length", lambda _: b"0"), AddressingMode.DIRECT)) == 1


@pytest.mark.parametrize("path", ["/bytes/5000?seed=4", "/get?a=1", "/stream/3", "/image/png"])
def test_response_comparison_reports_single_changed_byte_at_any_offset(httpbin: int, path: str) -> None:
    response = request_directly(httpbin, path)
    size = len(response.body)
    for at in (0, 1, size // 3, size // 2, size - 2, size - 1):
        changed = response.body[:at] + bytes([response.body[at] ^ 1]) + response.body[at + 1 :]
        differences = compare(response, response._replace(body=changed), AddressingMode.DIRECT)
        assert len(differences) == 1
        assert differences[0].startswith(f"body of {size} bytes became {size}, at {at}:")


def test_response_comparison_reports_truncated_body(httpbin: int) -> None:
    response = request_directly(httpbin, "/stream-bytes/5000?seed=4")
    differences = compare(response, response._replace(body=response.body[:-1]), AddressingMode.DIRECT)
    assert [difference[:37] for difference in differences] == ["body of 5000 bytes became 4999, at 49"]


def test_response_comparison_reports_merged_or_reordered_repeated_headers(httpbin: int) -> None:
    response = request_directly(httpbin, "/response-headers?X-Many=1&X-Many=2")
    others = [(name, value) for name, value in response.headers if name != b"X-Many"]
    merged = response._replace(headers=[*others, (b"X-Many", b"1, 2")])
    reordered = response._replace(headers=[*others, (b"X-Many", b"2"), (b"X-Many", b"1")])
    elsewhere = response._replace(headers=[(b"x-many", b"1"), *others, (b"x-many", b"2")])
    assert len(compare(response, merged, AddressingMode.DIRECT)) == 1
    assert len(compare(response, reordered, AddressingMode.DIRECT)) == 1
    assert compare(response, elsewhere, AddressingMode.DIRECT) == []


def test_response_comparison_reports_a_random_response_value_whose_format_changed(httpbin: int) -> None:
    uuid, challenge = request_directly(httpbin, "/uuid"), request_directly(httpbin, "/digest-auth/auth/ada/secret")
    upper = uuid._replace(body=uuid.body.replace(b"uuid", b"UUID"))
    unquoted = with_header(challenge, b"www-authenticate", lambda value: value.replace(b'opaque="', b"opaque=", 1))
    assert len(compare(uuid, upper, AddressingMode.DIRECT)) == 1
    assert len(compare(challenge, unquoted, AddressingMode.DIRECT)) == 1


def test_response_comparison_reports_different_host(httpbin: int) -> None:
    first, second = (
        request_directly(httpbin, "/absolute-redirect/2"),
        request_directly(httpbin, "/absolute-redirect/2", host="other.mesh"),
    )
    assert any(
        difference.startswith("header location:") for difference in compare(first, second, AddressingMode.DIRECT)
    )


def test_each_addressing_mode_renders_its_own_target_and_host() -> None:
    case = Case("any", "PUT", "/a//b/..%2f?", (("X-A", "1"), ("X-A", "2")), b"ab", chunked=True)
    heads = {mode: render(case, mode, app_host(mode, 3600))[0].split(b"\r\n") for mode in AddressingMode}
    assert {mode: lines[0] for mode, lines in heads.items()} == {
        AddressingMode.DIRECT: b"PUT /a//b/..%2f? HTTP/1.1",
        AddressingMode.PATH: b"PUT /v1/call/httpbin@0/a//b/..%2f? HTTP/1.1",
        AddressingMode.HOST: b"PUT /a//b/..%2f? HTTP/1.1",
        AddressingMode.PROXY: b"PUT http://httpbin.mesh/a//b/..%2f? HTTP/1.1",
        AddressingMode.PORT: b"PUT /a//b/..%2f? HTTP/1.1",
    }
    assert {mode: lines[1] for mode, lines in heads.items()} == {
        AddressingMode.DIRECT: b"Host: localhost:3600",
        AddressingMode.PATH: b"Host: localhost:3600",
        AddressingMode.HOST: b"Host: httpbin.localhost:3600",
        AddressingMode.PROXY: b"Host: httpbin.mesh",
        AddressingMode.PORT: b"Host: localhost:3600",
    }
    for lines in heads.values():
        assert lines[2:] == [b"X-A: 1", b"X-A: 2", b"Transfer-Encoding: chunked", b"", b""]
    assert render(case, AddressingMode.DIRECT, "x")[1] == b"1\r\na\r\n1\r\nb\r\n0\r\n\r\n"


@pytest.mark.parametrize(
    "raw_response",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nshort",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nlong",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n",
        b"HTTP/1.1 204 No Content\r\n\r\nbut some",
        b"HTTP/1.1 200 OK\r\nX-Folded: a\r\n b\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\nContent-Length: 0\n\n",
        b"HTTP/2 200\r\n\r\n",
        b"",
    ],
)
def test_response_reader_rejects_invalid_http(raw_response: bytes) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]

        def serve() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.recv(65536)
                connection.sendall(raw_response)

        with ThreadPoolExecutor(1) as pool:
            served = pool.submit(serve)
            with pytest.raises(InvalidResponseError):
                exchange(Case("any", "GET", "/"), AddressingMode.DIRECT, port, "x")
            served.result(10)
