"""The scope of an idempotency key, and the encoding of stored responses."""

import json
from base64 import b64encode, urlsafe_b64encode
from typing import Any

import pytest

from meshq.core.delivery.idempotency import (
    counts,
    credentials,
    decode_answer,
    encode_answer,
    final,
    has_room,
    key_of,
    principal,
)
from meshq.core.errors import Code
from meshq.core.http import HttpResponse
from meshq.core.protocol.message import DecodeError, Fault, Request, Response, encode

PAY = Request("m1", "POST", b"/pay", [(b"idempotency-key", b"k")], b"5 EUR", "shop")
EVENT = PAY._replace(target=b"/", event="payments.settled.v1")


def jwt(**claims: Any) -> bytes:
    """A token that nobody signed."""
    payload = urlsafe_b64encode(json.dumps(claims).encode()).rstrip(b"=")
    return b"Bearer e30." + payload + b"."


def basic(login: bytes) -> bytes:
    return b"Basic " + b64encode(login)


def asked_by(*fields: tuple[bytes, bytes], request: Request = PAY) -> Request:
    return request._replace(headers=[*request.headers, *fields])


def by(authorization: bytes) -> Request:
    return asked_by((b"Authorization", authorization))


def of(request: Request = PAY, caller: str = "shop", topic: str = "orders.v2", reader: str = "") -> str:
    return key_of(request, caller, topic, reader).scope


def digest(request: Request) -> str:
    return key_of(request, "shop", "orders.v2").digest


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (of(), of(caller="cart")),
        (of(), of(topic="billing.v2")),
        (of(), of(PAY._replace(method="PUT"))),
        (of(), of(PAY._replace(target=b"/pays"))),
        (of(), of(PAY._replace(headers=[(b"Idempotency-Key", b"k2")]))),
        (of(PAY._replace(target=b"/payk", headers=[(b"idempotency-key", b"")])), of()),
        (of(), of(EVENT)),
        (of(PAY._replace(mirrored=True)), of()),
        (of(PAY._replace(mirrored=True)), of(PAY._replace(mirrored=True), topic="orders.v1")),
        (of(EVENT, reader="a"), of(EVENT, reader="b")),
        (of(EVENT, reader="a"), of(EVENT, reader="a", topic="billing.v2")),
        (of(EVENT, reader="a"), of(EVENT._replace(event="payments.settled.v2"), reader="a")),
        (of(EVENT._replace(replay_ms=1)), of(EVENT._replace(replay_ms=2))),
        (of(by(basic(b"ann:1"))), of(by(basic(b"bob:1")))),
        (of(by(jwt(iss="a", sub="ann"))), of(by(jwt(iss="a", sub="bob")))),
        (of(by(jwt(iss="a", sub="ann"))), of(by(jwt(iss="b", sub="ann")))),
        (of(by(b"Bearer ann")), of(by(b"Bearer bob"))),
        (of(by(b"Bearer e30.e30.")), of(by(b"Bearer e30.W10."))),
        (of(asked_by((b"Cookie", b"a"))), of(asked_by((b"Cookie", b"b")))),
        (of(asked_by((b"Cookie", b"a"))), of(by(b"a"))),
        (of(asked_by((b"Cookie", b"a"))), of()),
        (of(asked_by((b"X-API-Key", b"a"))), of(asked_by((b"X-API-Key", b"b")))),
    ],
)
def test_different_requests_have_different_scopes(one: str, other: str) -> None:
    assert one != other
    assert len(one) == len(other) == 32


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (of(), of(topic="orders.v1")),
        (of(), of(PAY._replace(id="m2", attempt=3, target=b"/pay?x=1", body=b"6 EUR"))),
        (of(by(basic(b"ann:old"))), of(by(basic(b"ann:new").replace(b"Basic", b"basic")))),
        (of(by(jwt(iss="a", sub="ann", exp=1))), of(by(jwt(sub="ann", exp=2, iss="a")))),
        (of(by(jwt(sub="ann", exp=1))), of(by(jwt(sub="ann", exp=2)))),
    ],
)
def test_scope_ignores_version_query_and_token_refresh(one: str, other: str) -> None:
    assert one == other


@pytest.mark.parametrize(
    "token", [b"", b"Bearer", b"Basic", b"Basic bm8=", b"Bearer a.b.c", b"Bearer a.MQ.c", b"Bearer a.\xff"]
)
def test_principal_of_unknown_token_is_its_digest(token: bytes) -> None:
    assert principal(by(token).headers) == credentials(by(token).headers).encode()


@pytest.mark.parametrize("name", [b"Authorization", b"Cookie", b"X-API-Key", b"X-Forwarded-User", b"Client-Cert"])
def test_every_value_of_a_credential_header_counts(name: bytes) -> None:
    assert credentials([(name, b"a")]) != credentials([(name, b"b")])
    assert credentials([(name, b"a"), (name, b"b")]) != credentials([(name, b"a"), (name, b"c")])
    assert credentials([(name, b"a"), (b"Accept", b"*/*")]) == credentials([(name.lower(), b"a")])


@pytest.mark.parametrize(("own", "total", "most"), [(0, 0, 300), (100, 100, 200), (0, 200, 150)])
def test_service_may_store_three_times_the_space_that_stays_free(own: int, total: int, most: int) -> None:
    assert (has_room(most, own, total, 400), has_room(most + 1, own, total, 400)) == (True, False)


def test_digest_covers_query_and_body() -> None:
    others = [PAY._replace(body=b"6 EUR"), PAY._replace(target=b"/pay?x=1"), PAY._replace(body=None)]
    assert len({digest(each) for each in (PAY, *others)}) == 4
    assert digest(PAY._replace(body=None)) == digest(PAY._replace(body=b""))
    assert digest(PAY._replace(body=b"bx", target=b"/?a")) != digest(PAY._replace(body=b"x", target=b"/?ab"))


def test_get_head_and_options_are_never_deduplicated() -> None:
    methods = ("GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE")
    assert [counts(PAY._replace(method=method)) for method in methods] == [False] * 3 + [True] * 4
    assert not counts(PAY._replace(headers=[]))


@pytest.mark.parametrize(
    ("ends", "statuses"),
    [(True, (200, 204, 302, 399)), (False, (400, 401, 404, 408, 409, 422, 425, 429, 500, 503, 599))],
)
def test_only_2xx_and_3xx_complete_a_key(ends: bool, statuses: tuple[int, ...]) -> None:
    assert {final(status) for status in statuses} == {ends}


ANN, BOB = credentials(by(b"ann").headers), credentials(by(b"bob").headers)


def test_stored_response_is_decoded_only_for_its_credentials() -> None:
    answer = HttpResponse(201, [(b"Content-Type", b"text/plain"), (b"X", b"\xff")], b"\x00yes")
    stored = encode_answer(ANN, "m1", answer, "orders/2.1.0/i-1", 3)
    assert decode_answer(stored, ANN) == Response("m1", 201, answer.headers, answer.body, "orders/2.1.0/i-1", 3)
    assert decode_answer(stored, BOB) is None


@pytest.mark.parametrize("kept", [b"", b"x", ANN.encode() + encode(Fault("m1", Code.DEADLINE, "late", True))])
def test_invalid_stored_response_is_rejected(kept: bytes) -> None:
    with pytest.raises(DecodeError):
        decode_answer(kept, ANN)


def test_stored_response_with_two_records_is_rejected() -> None:
    one = encode_answer(ANN, "m1", HttpResponse(200, [], b""), "o/1.0.0/i", 1)
    with pytest.raises(DecodeError):
        decode_answer(one + one[len(ANN) :], ANN)
