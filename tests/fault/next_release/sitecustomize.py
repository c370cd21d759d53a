"""Python runs this file first in each program that has the folder in its path. It makes a sidecar say more than this release knows, in
everything that others read: so may the next release."""

from collections.abc import Callable
from typing import Any

import msgpack

from meshq.core.protocol import message
from meshq.core.registry import load_reports as reports

MORE = {"later": [1, {"more": "x"}]}


def saying_more(encode: Callable[..., bytes]) -> Callable[..., bytes]:
    def encoded(*args: Any) -> bytes:
        packed: bytes = msgpack.packb(msgpack.unpackb(encode(*args)) | MORE)
        return packed

    return encoded


message._pack = saying_more(message._pack)
reports.encode_report = saying_more(reports.encode_report)  # before anybody imports it from there

from meshq.adapters.redis import records

records.record = saying_more(records.record)
