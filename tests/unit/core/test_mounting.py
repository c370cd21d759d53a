"""An app that is called by a path: what it is told of that, and what its answers say of its own URLs."""

import pytest

from meshq.adapters.clock import ManualClock
from meshq.core.http import Failed, Headers, HttpResponse, Mount, as_the_app_said, lead_back
from meshq.core.message import Request
from meshq_sidecar.inbound.local_app import LocalApp
from meshq_sidecar.inbound.received import Origin, Source
from tests.support.fakes.doubles import App, Counted

PREFIX = b"/v1/call/items"
HOST = b"localhost:3600"
MOUNT = Mount(PREFIX, HOST, HOST, b"/a/x?b=/c")


@pytest.mark.parametrize(
    ("url", "led"),
    [
        (b"/items/?a=/b#c", PREFIX + b"/items/?a=/b#c"),
        (b"http://localhost:3600/items/", b"http://localhost:3600/v1/call/items/items/"),
        (b"HTTP://LOCALHOST:3600", b"HTTP://localhost:3600/v1/call/items/"),
        (b"//localhost:3600/a", b"//localhost:3600/v1/call/items/a"),
        (b"http://localhost:3600?a", b"http://localhost:3600/v1/call/items/?a"),
        # It heeded the prefix itself.
        (b"/v1/call/items/a", None),
        (b"/v1/call/items?a", None),
        (b"http://localhost:3600/v1/call/%69tems/a", None),
        (b"/v1/call/itemsize", PREFIX + b"/v1/call/itemsize"),
        (b"b/c", PREFIX + b"/a/b/c"),
        (b"../../../\xe9", PREFIX + b"/\xe9"),
        (b"?page=2", PREFIX + b"/a/x?page=2"),
        # It leads to somebody else.
        (b"https://login.example/?next=http://localhost:3600/", None),
        (b"//login.example/a", None),
        (b"http://localhost:36000/a", None),
        (b"", None),
        (b"mailto:a@b", None),
    ],
)
@pytest.mark.parametrize("name", [b"Location", b"content-location"])
def test_links_get_the_prefix_back(name: bytes, url: bytes, led: bytes | None) -> None:
    other = (b"X", url)
    assert lead_back([other, (name, url)], MOUNT) == [other, (name, url if led is None else led)]


@pytest.mark.parametrize(
    "url", [b"/a/b?c", b"http://localhost:3600/a", b"/v1/call/billing/a", b"http://login.example/v1/call/x/"]
)
def test_the_sdk_has_them_as_the_app_said(url: bytes) -> None:
    sent = [(b"Location", url), (b"X", b"/v1/call/items/a")]
    assert as_the_app_said(lead_back(sent, MOUNT)) == sent


@pytest.mark.parametrize(
    ("cookie", "led"),
    [
        (b"id=/a; Path=/; HttpOnly", b"id=/a; Path=/v1/call/items/; HttpOnly"),
        (b"id=1;path=/admin", b"id=1;path=/v1/call/items/admin"),
        (b"id=1; Path=/v1/call/items/", None),
        (b"id=1; Secure", None),
        (b"path=/a", None),
    ],
)
def test_so_do_the_paths_of_cookies(cookie: bytes, led: bytes | None) -> None:
    assert lead_back([(b"Set-Cookie", cookie)], MOUNT) == [(b"Set-Cookie", led or cookie)]


def asked(headers: Headers, answer: Headers, *, prefix: bytes = b"", host: str = "") -> tuple[Headers, Headers]:
    """What of a call with `headers` an app gets, without the mesh's own fields, and what comes back of its `answer`."""
    app, outcomes = App(), list[HttpResponse | Failed]()
    local = LocalApp(app, ManualClock(), Counted(), 1, 10.0, host=host)
    request = Request("m1", "GET", b"/a", headers, None, "shop", prefix=prefix)
    local.ask(request, Source("meshq.items.v1.call", "items.v1"), Origin("shop", proved=True), outcomes.append)
    (call,) = app.asked
    call.answer(HttpResponse(302, answer))
    (outcome,) = outcomes
    assert isinstance(outcome, HttpResponse)
    mesh = (b"meshq-", b"idempotency-key")
    return [field for field in call.request.headers if not field[0].lower().startswith(mesh)], outcome.headers


LINK = (b"Location", b"/b")


def test_the_app_is_told_of_the_prefix() -> None:
    sent = [(b"Host", HOST), (b"x-forwarded-prefix", b"/of/another"), (b"A", b"b")]
    got, back = asked(sent, [LINK], prefix=PREFIX)
    assert sorted(got) == [(b"A", b"b"), (b"Host", HOST), (b"X-Forwarded-Prefix", PREFIX)]
    assert back == [(b"Location", PREFIX + b"/b")]


def test_by_the_other_ways_nothing_is_changed() -> None:
    sent = [(b"Host", b"items.mesh"), (b"X-Forwarded-Prefix", b"/api"), (b"A", b"b")]
    assert asked(sent, [LINK]) == (sent, [LINK])


def test_an_app_may_have_a_host_of_its_own() -> None:
    got, back = asked(
        [(b"A", b"b"), (b"host", HOST)],
        [(b"Location", b"http://shop.example/b")],
        prefix=PREFIX,
        host="shop.example",
    )
    assert sorted(got) == [(b"A", b"b"), (b"Host", b"shop.example"), (b"X-Forwarded-Prefix", PREFIX)]
    assert back == [(b"Location", b"http://localhost:3600/v1/call/items/b")]
