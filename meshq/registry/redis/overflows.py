"""Stores the callers' overflow reports (`meshq.core.registry.overflows`) in Redis.

A report is kept under its caller's own keys, so the ACL authenticates it. A mesh-wide index has a field
`<callee> <caller>` for each pair of services with an overflow. Readers therefore load only the callers that concern
them, and a mesh without an overflow costs them one call.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

import msgpack

from meshq.core.names import validate_service_id
from meshq.core.registry.codec import decode_record, encode_record
from meshq.core.registry.load_reports import MAX_REPORT_BYTES
from meshq.core.registry.overflows import OVERFLOW_TTL_MS, Overflow
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.quota import read_within_quota
from meshq.registry.redis.records import pairs_to_dict
from meshq.registry.redis.scripts import FunctionCall, ScriptRunner

MAX_INDEX_BYTES = 2**20
"""The size up to which the index is read. Every service can write to it."""


async def write_overflows(
    scripts: ScriptRunner, keys: RegistryKeys, caller: str, instance: str, overflows: Sequence[Overflow]
) -> None:
    report_args = (OVERFLOW_TTL_MS, encode_record(overflows), instance)
    calls = [FunctionCall("service/put_expiring", [keys.overflows_key(caller)], report_args)]
    if pairs := {f"{overflow.callee} {caller}" for overflow in overflows}:
        calls.append(FunctionCall("service/put_expiring", [keys.overflow_index_key], (OVERFLOW_TTL_MS, "", *pairs)))
    await scripts.run_all(calls)


async def read_overflows(scripts: ScriptRunner, keys: RegistryKeys, callees: Collection[str] | None) -> list[Overflow]:
    index_call = FunctionCall("service/read_expiring", [keys.overflow_index_key], (MAX_INDEX_BYTES,))
    (index,) = await scripts.run_skipping_corrupt_data([index_call])
    if not isinstance(index, bytes):  # it is invalid or too large
        return []
    calls = {}
    for pair in pairs_to_dict(msgpack.unpackb(index, raw=True)):
        with suppress(ValueError):
            callee, caller = pair.decode().split(" ")
            if callees is None or callee in callees:
                key = keys.overflows_key(validate_service_id(caller))
                calls[caller] = FunctionCall("service/read_expiring", [key], args=())
    replies = await read_within_quota(scripts, calls)
    overflows = (overflow for caller, reply in replies.items() for overflow in _decode_overflows(caller, reply))
    return [overflow for overflow in overflows if callees is None or overflow.callee in callees]


def _decode_overflows(caller: str, reply: bytes) -> Iterator[Overflow]:
    """Yield the reports in one service's hash, except those that are malformed or claim another service's name."""
    for report in pairs_to_dict(msgpack.unpackb(reply, raw=True)).values():
        with suppress(ValueError):
            overflows = decode_record(report, list[Overflow], max_bytes=MAX_REPORT_BYTES)
            yield from (overflow for overflow in overflows if overflow.caller == caller)
