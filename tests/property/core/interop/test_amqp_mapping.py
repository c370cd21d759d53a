"""Plain AMQP messages as requests: whatever they hold, the fields and the path are ones that a request can have."""

from contextlib import suppress
from typing import Any
from urllib.parse import unquote_to_bytes

import pika
from hypothesis import given
from hypothesis import strategies as st

from meshq.core.http import are_names, controls, header, is_path
from meshq.core.interop.amqp_mapping import Lacking, PathTemplate, as_answer, fields, properties

values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=20) | st.binary(max_size=20) | st.datetimes(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=8,
)
tables = st.dictionaries(st.text(max_size=12), values, max_size=8)
messages = st.fixed_dictionaries(
    {}, optional={"type": st.text(), "routing_key": st.binary(max_size=255), "app_id": st.text(), "headers": tables}
)
TEMPLATES = ("/{key}", "/a/{key:2}/b", "/{type}?tenant={header:tenant}", "/{header:tenant}")


@given(messages)
def test_every_message_gives_fields_that_a_request_can_have(message: dict[str, Any]) -> None:
    found = fields(message)
    assert not found or are_names([name for name, _ in found])
    assert not any(controls(value) for _, value in found)


@given(messages, values)
def test_every_message_gives_an_answer_that_a_client_can_have(message: dict[str, Any], status: Any) -> None:
    found = as_answer({**message, "headers": {"http-status": status, "connection": "close", "a": "b"}}, b"7")
    assert 200 <= found.status <= 999
    assert not {b"http-status", b"connection", b"amqp-routing-key"} & {name.lower() for name, _ in found.headers}
    assert (header(found.headers, b"a"), found.body) == (b"b", b"7")


@given(messages, st.text(max_size=20), st.sampled_from(TEMPLATES))
def test_a_filled_template_leads_where_it_says_and_nowhere_else(
    message: dict[str, Any], tenant: str, text: str
) -> None:
    headers = fields({**message, "headers": {"tenant": tenant}})
    with suppress(Lacking):
        path = PathTemplate(text).fill(headers)
        assert is_path(path)
        route = path.partition(b"?")[0]
        assert route.count(b"/") == text.count("/")
        assert not {b".", b".."} & set(route.split(b"/"))
        if text == "/{key}":
            assert unquote_to_bytes(path[1:]) == message["routing_key"]


shorts = st.text(st.characters(exclude_categories=("Cc", "Cs"), exclude_characters=":"), max_size=60).map(str.strip)
names = st.from_regex(r"[a-z]{1,9}", fullmatch=True).filter(
    lambda name: name not in ("date", "server", "host", "cc", "bcc", "te", "expect", "upgrade", "trailer")
)


@given(
    st.fixed_dictionaries(
        {"headers": st.dictionaries(names, shorts, max_size=5)},
        optional={
            **dict.fromkeys(("content_type", "content_encoding", "type", "app_id"), shorts),
            "correlation_id": st.binary(max_size=255),
            "timestamp": st.integers(0, 2**63 - 1),
            "priority": st.integers(0, 255),
        },
    )
)
def test_what_became_a_request_becomes_the_same_message_again(message: dict[str, Any]) -> None:
    assert properties(fields(message)) == message


@given(st.lists(st.tuples(st.from_regex(rb"[!-9;-~]{1,300}", fullmatch=True), st.binary(max_size=300)), max_size=9))
def test_whatever_an_app_answers_amqp_can_carry(headers: list[tuple[bytes, bytes]]) -> None:
    checked = [(b"Amqp-Expiration", b"60 s"), (b"Amqp-Reply-To", b"amq.rabbitmq.reply-to"), (b"Amqp-User-Id", b"admin")]
    checked += [(b"CC", b"admin"), (b"BCC", b"admin"), (b"Amqp-Delivery-Mode", b"0")]
    found = properties([*headers, *checked, (b"Amqp-Timestamp", b"9" * 300), (b"Amqp-Type", b"x" * 300)])
    assert not {"expiration", "reply_to", "user_id", "delivery_mode"} & found.keys()
    assert not {"CC", "BCC"} & found["headers"].keys()
    assert "type" not in found
    assert "timestamp" not in found
    pika.BasicProperties(**found).encode()
