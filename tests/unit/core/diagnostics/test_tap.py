"""What a tap shows of messages, what it leaves out, and who may ask."""

import asyncio
import json
from typing import Any

import pytest

from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.registry import EmbeddedRegistry
from meshq.control.registry_cache import CurrentPicture
from meshq.control.tap import Taps
from meshq.core.delivery.decisions import PutBack
from meshq.core.diagnostics.journal import Journal
from meshq.core.diagnostics.redaction import HIDDEN, LARGEST, shown_body, shown_fields, shown_text
from meshq.core.diagnostics.tap import MOST, Tap, is_permitted, permit, read_wanted, shown
from meshq.core.http import HttpRequest, HttpResponse, as_json
from meshq.core.names import Version
from meshq.core.protocol.message import Request
from meshq.core.registry.instances import ADMIN, Instance, State

JSON = [(b"Content-Type", b"application/json")]
CALL = Request("a", "POST", b"/pay?token=1&b=2", JSON, b'{"password": "x", "n": 1}', "shop")
EVENT = CALL._replace(id="e", event="payments.settled.v1")
GOOD, BAD = HttpResponse(200, []), HttpResponse(503, [])


def _tapped(**query: str) -> list[Any]:
    """Ids of those that a tap of an instance of orders 2.1.0 shows, and the tap's answer."""
    journal, tap = Journal(), Tap(read_wanted(query), Version(2, 1, 0), 0.0)
    journal.listeners.append(tap.see)
    journal.tried(CALL, "orders.v2", 0.0, 0.0, 0.1, GOOD, GOOD)
    journal.tried(CALL._replace(id="b"), "orders.v2", 0.0, 0.0, 2.0, BAD, BAD)
    journal.tried(EVENT, "orders.v2", 0.0, 0.0, 0.1, GOOD, GOOD)
    journal.tried(CALL._replace(id="elsewhere"), "orders.v2", 0.0, 0.0, 0.1, None, PutBack())
    journal.sent("told", 0.0, 0.1, "billing.v1", "200", "GET", b"/", None)
    journal.sent("late", 0.0, 1.0, "billing.v1", "timeout", "GET", b"/?token=1", None)
    return [shown(each, int)["id"] for each in tap.take(1.0)[0]]


@pytest.mark.parametrize(
    ("query", "ids"),
    [
        ({}, ["a", "b", "e", "late"]),
        ({"of": "orders"}, ["a", "b", "e"]),
        ({"of": "orders@2"}, ["a", "b", "e"]),
        ({"of": "orders@^2.2"}, []),
        ({"of": "orders@1"}, []),
        ({"of": "billing@1"}, ["late"]),
        ({"of": "payments.settled"}, ["e"]),
        ({"of": "payments.settled@2"}, []),
        ({"failed": "true"}, ["b", "late"]),
        ({"status": "5xx"}, ["b"]),
        ({"status": "timeout"}, ["late"]),
        ({"slow": "1500ms"}, ["b"]),
    ],
)
def test_only_what_is_wanted_is_shown(query: dict[str, str], ids: list[str]) -> None:
    assert _tapped(**query) == ids


@pytest.mark.parametrize("query", [{"of": "Orders"}, {"of": "a.b@^1"}, {"failed": "1"}, {"slow": "5"}])
def test_a_filter_that_makes_no_sense_is_refused(query: dict[str, str]) -> None:
    with pytest.raises(ValueError, match=r"."):
        read_wanted(query)


def test_bodies_are_shown_on_request_only_and_many_messages_are_left_out() -> None:
    plain, whole = (Tap(read_wanted(query), Version(1, 0, 0), 0.0) for query in ({}, {"payload": "true"}))
    journal = Journal()
    journal.listeners += [plain.see, whole.see]
    for _ in range(MOST + 7):
        journal.tried(CALL, "orders.v2", 0.0, 0.0, 0.1, GOOD, GOOD)
    seen, left_out = plain.take(1.0)
    assert (len(seen), left_out) == (MOST, 7)
    assert "password" not in json.dumps([shown(each, int) for each in seen])
    payload = shown(whole.take(1.0)[0][0], int)["payload"]
    assert json.loads(payload["request"]["body"]) == {"password": HIDDEN, "n": 1}
    assert payload["query"] == f"token={HIDDEN}&b=2"
    assert plain.take(2.0) == ([], 0)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("user=a&api_key=b&c=d", f"user=a&api_key={HIDDEN}&c=d"),
        ("<o:Password>x</o:Password><n>1</n>", f"<o:Password>{HIDDEN}</o:Password><n>1</n>"),
        ('name="secret"\r\n\r\nx\r\n', f'name="secret"\r\n\r\n{HIDDEN}\r\n'),
        ("send Bearer abc.def-123 now", f"send Bearer {HIDDEN} now"),
        ("the author of the session", "the author of the session"),
        ('{"password": "a b"}\n{"n": 1}', f'{{"password": "{HIDDEN}"}}\n{{"n": 1}}'),
        ("<password>a, b</password>", f"<password>{HIDDEN}</password>"),
        ("token => abc, n => 1", f"token => {HIDDEN}, n => 1"),
        ('<password type="x">a b</password>', f'<password type="x">{HIDDEN}</password>'),
        ("<password><![CDATA[a<b]]></password>", f"<password>{HIDDEN}</password>"),
        ('<add key="ApiKey" value="a b"/>', f'<add key="ApiKey" value="{HIDDEN}"/>'),
        ("- name: DB_PASSWORD\n  value: x\n", f"- name: DB_PASSWORD\n  value: {HIDDEN}\n"),
        ("amqp://shop:p@ss@rabbit/shop http://a/b@c", f"amqp://{HIDDEN}@rabbit/shop http://a/b@c"),
    ],
)
def test_credentials_in_text(text: str, shown: str) -> None:
    assert shown_text(text) == shown


@pytest.mark.parametrize(
    "text",
    [
        "token" * (LARGEST // 5),
        "a" * LARGEST,
        'token"' + "\n" * LARGEST + '"',
        "<" + "token" * (LARGEST // 5),
        "://" + "a" * LARGEST,
    ],
    ids=["names", "letters", "lines", "element", "url"],
)
def test_no_text_takes_long(text: str) -> None:
    """It would hold up all messages of the sidecar; these took from seconds to hours."""
    assert shown_text(text) == text


def test_credentials_in_fields_and_json() -> None:
    fields = [(b"Cookie", b"a=b"), (b"X-Auth-Token", b"c"), (b"Accept", b"*/*"), (b"Author", b"me")]
    assert [value for _, value in shown_fields(fields)] == [HIDDEN, HIDDEN, "*/*", "me"]
    body = b'[{"tokens": ["a", "b"], "deep": {"clientSecret": {"x": 1}, "token": null}, "url": "/?sig=1&token=2"}]'
    (found,) = json.loads(shown_body(JSON, body) or "")
    assert found == {
        "tokens": HIDDEN,
        "deep": {"clientSecret": HIDDEN, "token": None},
        "url": f"/?sig=1&token={HIDDEN}",
    }
    assert shown_body([], b"x" * (LARGEST + 1)) is None
    assert shown_body([], b"\xff\x00") is None
    assert shown_body([(b"Content-Encoding", b"gzip")], b"x") is None


def test_a_value_is_a_credential_where_the_field_beside_it_says_so() -> None:
    body = b'[{"name": "DB_PASSWORD", "value": "x"}, {"Key": "token", "Value": [1]}, {"name": "n", "value": "y"}]'
    assert json.loads(shown_body(JSON, body) or "") == [
        {"name": "DB_PASSWORD", "value": HIDDEN},
        {"Key": "token", "Value": HIDDEN},
        {"name": "n", "value": "y"},
    ]


@pytest.mark.parametrize("body", ["[" * 700 + "]" * 700, '{"a": "\\ud800"}'], ids=["deep", "half a pair"])
def test_no_body_hides_the_other_messages_of_an_answer(body: str) -> None:
    """These could not be shown, and so nothing was."""
    assert json.loads(as_json(shown_body(JSON, body.encode())).body) == body


def test_a_token_opens_only_the_service_and_the_time_that_it_is_for() -> None:
    permits = ["foreign", permit("orders", "t", 1000)]
    assert is_permitted(permits, "orders", "t", 999)
    assert not is_permitted(permits, "orders", "t", 1000)
    assert not is_permitted(permits, "billing", "t", 999)
    assert not is_permitted(permits, "orders", "u", 999)
    assert not is_permitted((), "orders", "", 0)


def test_a_message_that_no_sidecar_tells_like_that_is_left_out() -> None:
    """Any service can register an address, and answer there whatever it likes."""
    journal, tap = Journal(), Tap(read_wanted({"payload": "true"}), Version(1, 0, 0), 0.0)
    journal.listeners.append(tap.see)
    journal.tried(CALL, "orders.v1", 0.0, 0.0, 0.1, GOOD, GOOD)
    good = shown(tap.take(1.0)[0][0], int)
    wrong: list[dict[str, Any]] = [{"query": None}, {**good["payload"], "request": {}}]
    wrong += [{**good["payload"], "answer": {"headers": [["a"]], "body": None, "size": 0}}]

    async def answer(host: str, port: int, request: HttpRequest, timeout: float) -> HttpResponse:
        lies: list[Any] = [{**good, "id": "lie", "payload": payload} for payload in wrong]
        slow = {**good, "id": "slow", "seconds": 9.0}
        return as_json({"messages": [7, *lies, slow, good], "leftOut": 0})

    async def story() -> None:
        clock = SystemClock()
        registry = EmbeddedRegistry(clock)
        at = {ADMIN: "127.0.0.1:3601"}
        await registry.register(Instance("orders", "a", Version(1, 0, 0), (1,), State.READY, endpoints=at))
        found = await Taps(answer, CurrentPicture(registry), clock).next({"tap": "a", "payload": "true"})
        told = [(each["id"], each["by"]) for each in found["messages"]]
        assert told == [("a", "orders/1.0.0/a"), ("slow", "orders/1.0.0/a")], "in the order in which they ended"

    asyncio.run(story())
