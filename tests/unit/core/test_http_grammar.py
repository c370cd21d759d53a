"""One rule at every border: what the HTTP server lets in from apps, and their answers, every other border lets pass."""

import tracemalloc

import httptools
import pytest

from meshq.adapters.http.response import render
from meshq.core.http import (
    MAX_METHOD,
    MAX_NAME,
    HttpResponse,
    are_names,
    carry,
    controls,
    is_method,
    is_path,
    is_target,
)


class Fields:
    def __init__(self) -> None:
        self.found: list[tuple[bytes, bytes]] = []

    def on_header(self, name: bytes, value: bytes) -> None:
        self.found.append((name, value))


def read(head: bytes, parser: type[httptools.HttpRequestParser | httptools.HttpResponseParser]) -> Fields:
    fields = Fields()
    try:
        parser(fields).feed_data(head)
    except httptools.HttpParserError:
        fields.found.clear()
    return fields


@pytest.mark.parametrize(
    ("begin", "parser"),
    [(b"GET / HTTP/1.1\r\n", httptools.HttpRequestParser), (b"HTTP/1.1 200 OK\r\n", httptools.HttpResponseParser)],
)
def test_a_byte_that_the_http_parser_takes_is_good_everywhere_and_no_other(
    begin: bytes, parser: type[httptools.HttpRequestParser | httptools.HttpResponseParser]
) -> None:
    for byte in range(256):
        one = bytes((byte,))
        taken = read(begin + b"X" + one + b"Y: v\r\n\r\n", parser).found
        assert are_names([b"X" + one + b"Y"]) == (taken == [(b"X" + one + b"Y", b"v")]), one
        taken = read(begin + b"X: a" + one + b"b\r\n\r\n", parser).found
        assert (not controls(one)) == (taken == [(b"X", b"a" + one + b"b")]), one


def test_names_have_a_length() -> None:
    assert are_names([])
    assert are_names([b"A" * MAX_NAME, b"B" * MAX_NAME])
    assert not are_names([b"A" * (MAX_NAME + 1)])
    assert not are_names([b"A", b"", b"B"])
    assert not are_names([b""])


def test_names_that_others_choose_take_little_memory() -> None:
    """They are remembered, whether they ever come again or not."""
    tracemalloc.start()
    try:
        for n in range(5000):
            fields = [(b"%04d" % n + b"x" * (MAX_NAME - 4), b"")]
            head, _ = render(HttpResponse(200, fields, b""), b"GET", 1, close=False)
            assert len(head) > MAX_NAME
            assert carry(fields).headers == fields
        assert tracemalloc.get_traced_memory()[0] < 16 * 2**20
    finally:
        tracemalloc.stop()


def test_methods_and_targets() -> None:
    assert is_method(b"M-SEARCH")
    assert not any(map(is_method, (b"", b"GET /", b"G\xc3", b"A" * (MAX_METHOD + 1))))
    assert is_path(b'/a?b="c"')
    assert not any(map(is_path, (b"", b"a", b"*", b"/a b", b"/a#b", b"/\xc3\xa9", b"/a\n")))
    assert is_target(b"*", b"OPTIONS")
    assert not is_target(b"*", b"GET")
