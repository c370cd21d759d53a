"""Clients that do HTTP/2 badly on purpose: each is shown out, and others get their answers meanwhile."""

import asyncio
from pathlib import Path

import httpx
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from meshq.adapters.http.connection import HTTP2
from meshq.core.http import HttpResponse
from tests.support.fakes.doubles import until
from tests.support.gateway import RunningGateway, run
from tests.support.http2_client import (
    CONTINUATION,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
)
from tests.support.http_tools import PATIENCE, connected, within

ROUTES = """
listeners: [{port: PORT, http2: true}]
routes: [{rules: [{timeouts: {request: 10m}, backendRefs: [orders]}]}]
"""
GET = b"\x82\x86\x84\x01\x0cshop.example"
"""The compressed header of `GET http://shop.example/`."""
ONE = (1).to_bytes(4, "big")
SIZE = 100_000
"""Bytes of an answer."""
MANY = 3000


def quick_resets() -> bytes:
    return b"".join(
        frame(HEADERS, GET, stream, END_HEADERS | END_STREAM) + frame(RST_STREAM, ONE, stream)
        for stream in range(1, 2 * MANY, 2)
    )


def endless_header() -> bytes:
    return frame(HEADERS, GET, 1, END_STREAM) + frame(CONTINUATION, b"\0\x01a\x01b" * 1000, 1) * 100


def tiny_windows() -> bytes:
    """Take an answer byte by byte."""
    window = frame(SETTINGS, int(SettingCodes.INITIAL_WINDOW_SIZE).to_bytes(2, "big") + ONE)
    return window + frame(HEADERS, GET, 1, END_HEADERS | END_STREAM) + frame(WINDOW_UPDATE, ONE, 1) * MANY


async def shown_out(port: int, attack: bytes) -> int:
    """The error with which the server ends the connection."""
    async with connected(port) as peer:
        peer.send(HTTP2 + frame(SETTINGS) + attack)
        while True:
            head = await within(peer.reader.readexactly(9))
            payload = await within(peer.reader.readexactly(int.from_bytes(head[:3], "big")))
            if head[3] == GOAWAY:
                return int.from_bytes(payload[4:8], "big")


def test_bad_clients_are_shown_out_and_honest_ones_get_their_answers(tmp_path: Path) -> None:
    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES) as world:
            await world.service("orders", lambda exchange: exchange.respond(HttpResponse(200, [], bytes(SIZE))))

            async def attack_again(attack: bytes) -> list[int]:
                return [await shown_out(world.port, attack) for _ in range(3)]

            attacks = (quick_resets(), endless_header(), tiny_windows())
            attacking = asyncio.gather(*(attack_again(attack) for attack in attacks))
            url = f"http://127.0.0.1:{world.port}/"
            async with httpx.AsyncClient(http1=False, http2=True, trust_env=False, timeout=PATIENCE) as client:
                while not attacking.done():
                    answers = await asyncio.gather(*(client.get(url) for _ in range(5)))
                    assert [(each.status_code, len(each.content)) for each in answers] == [(200, SIZE)] * 5
            assert await attacking == [[ErrorCodes.ENHANCE_YOUR_CALM] * 3] * 3
            await until(lambda: not world.gateway.sidecar.caller.waited)

    run(scene())
