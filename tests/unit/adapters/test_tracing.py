"""Which messages have spans: what the environment says of sampling, by the SDK's own samplers."""

import asyncio
import os

import pytest

from meshq.adapters import choose
from meshq.adapters.clock import ManualClock
from meshq.core.call import read_call
from meshq.core.http import HttpRequest, header
from meshq.core.selectors import parse_address
from meshq.ports import Spans
from tests.support.fakes.collector import collecting

NOWHERE = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:1"}
WHO = {"service.name": "shop"}


def flags(spans: Spans, *headers: tuple[bytes, bytes]) -> str:
    """Those of the `traceparent` that a call leaves with."""
    call = spans.call(read_call(HttpRequest(b"GET", b"/", [*headers], None), parse_address("orders"), b"/"), "id")
    spans.sent("id", "orders.v1", "200")
    assert not call.needs_trace
    return (header(call.headers, b"traceparent") or b"").decode()[-2:]


@pytest.mark.parametrize(
    ("sampler", "new", "of_sampled", "of_unsampled"),
    [
        ("", True, True, False),
        ("parentbased_always_off", False, True, False),
        ("parentbased_traceidratio", False, True, False),
        ("always_on", True, True, True),
    ],
)
def test_who_decides(
    monkeypatch: pytest.MonkeyPatch, sampler: str, new: bool, of_sampled: bool, of_unsampled: bool
) -> None:
    if sampler:
        monkeypatch.setenv("OTEL_TRACES_SAMPLER", sampler)
    monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", "0")
    above = f"00-{7:032x}-{7:016x}-".encode()
    with collecting() as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        spans = choose.spans(os.environ, WHO, ManualClock())
        assert spans is not None
        found = [
            flags(spans, *parent)
            for parent in ([], [(b"traceparent", above + b"01")], [(b"traceparent", above + b"00")])
        ]
        assert [int(each, 16) & 1 for each in found] == [new, of_sampled, of_unsampled]
        event = header(spans.publish([(b"Host", b"x")], "id", "a.b.v1"), b"traceparent")
        assert event is not None
        assert int(event[-2:], 16) & 1 == new
        asyncio.run(spans.close())


@pytest.mark.parametrize(
    "environment",
    [{}, NOWHERE | {"OTEL_SDK_DISABLED": "true"}, NOWHERE | {"OTEL_TRACES_EXPORTER": "none"}],
)
def test_there_are_none_without_a_collector(environment: dict[str, str]) -> None:
    assert choose.spans(environment, WHO, ManualClock()) is None
