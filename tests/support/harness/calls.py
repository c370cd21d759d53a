"""Steps that the tests of request-reply guarantees share."""

import pytest

from tests.support.harness import Harness, Pod

LAST_CHUNK = b"0\r\n\r\n"

both_paths = pytest.mark.parametrize("fast_path", [False, True], ids=["queued", "direct"])


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


def stream_head(status: int = 200) -> bytes:
    """Return the head of a response that a sidecar forwards as a stream."""
    return b"HTTP/1.1 %d OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n" % status


async def start_shop_and_orders(harness: Harness, fast_path: bool, **settings: str) -> tuple[Pod, Pod]:
    shop, orders = await harness.start_client("shop", **settings), await harness.start("orders", **settings)
    await harness.set_route("orders", fastPath=fast_path)
    return shop, orders
