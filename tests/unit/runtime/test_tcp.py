"""Tests connecting while DNS or one of a load balancer's backends does not respond."""

import socket
import threading
from typing import Any

import pytest

from meshq.runtime import tcp


@pytest.mark.parametrize("failure", ["silent", "temporary"])
async def test_previous_addresses_are_used_while_dns_fails(failure: str, monkeypatch: pytest.MonkeyPatch) -> None:
    host, getaddrinfo, test_ended = f"{failure}.test", socket.getaddrinfo, threading.Event()

    def fail(*_: Any) -> Any:
        if failure == "silent":
            test_ended.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *more: getaddrinfo("192.0.2.1", *more))
    assert await tcp.resolve(host) == ["192.0.2.1"]
    monkeypatch.setattr(socket, "getaddrinfo", fail)
    try:
        assert await tcp.resolve(host) == ["192.0.2.1"]
    finally:
        test_ended.set()


def test_address_is_retried_after_timeout_but_not_after_refusal() -> None:
    attempts, tried = tcp.ConnectAttempts(["refusing", "silent"]), []

    def connect() -> None:
        for address, _ in attempts:
            tried.append(address)
            attempts.error = TimeoutError() if address == "silent" else ConnectionRefusedError()

    with pytest.raises(TimeoutError):
        connect()
    assert tried == ["refusing", *["silent"] * len(tcp.CONNECT_TIMEOUTS_SECONDS)]
