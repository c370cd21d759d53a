"""Stores what sidecars report about their work: load, replay progress, queue depths, overflows, retries and callers.

Reports are not part of the snapshot, so writing one adds nothing to the change log. Services write them, so a reader
bounds their size and skips malformed entries. Load reports are written by heartbeats (instances.py).
"""

import logging
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress

import msgpack

from meshq.core.names import parse_major, parse_topic, validate_service_id
from meshq.core.registry.codec import decode_record, encode_record
from meshq.core.registry.load_reports import MAX_REPORT_BYTES, InstanceReport, LoadReport, decode_report, encode_report
from meshq.core.registry.overflows import OVERFLOW_TTL_MS, Overflow
from meshq.core.registry.retries import RetryBatch, RetryBucket
from meshq.redis.connection import RedisCommand, pairs_to_dict
from meshq.redis.function_calls import FunctionCall
from meshq.registry.redis import records
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.quota import MAX_NAMESPACE_BYTES, get_quota_owner, read_within_quota
from meshq.registry.redis.scripts import LogDeduplicator, ScriptRunner

log = logging.getLogger(__name__)
CALLERS_TTL_MS = 24 * 3_600_000
MAX_SERVICES = 10_000
"""Maximum number of services whose load reports are read. Snapshots have the same limit (read_changes.lua)."""
MAX_NAMESPACE_REPORT_BYTES = 16 * 2**20
"""Includes the request statistics. The report of an instance with four callers has about 1 KB."""
MAX_QUEUE_DEPTHS_BYTES = 2**20
"""The size up to which a report of queue depths is read. Another service may have written anything."""
MAX_OVERFLOW_INDEX_BYTES = 2**20
"""The size up to which the index of overflows is read. Every service can write to it."""


class RedisReports:
    """Redis implementation of `interfaces.RegistryReports`."""

    def __init__(self, scripts: ScriptRunner, keys: RegistryKeys) -> None:
        self._script_runner = scripts
        self._keys = keys
        self._error_deduplicator = LogDeduplicator()

    async def get_reports(self, service: str | None = None) -> Sequence[InstanceReport]:
        """Return the load reports, leaving out the largest services of a namespace that exceeds a quota."""
        services = await self._list_services() if service is None else [service]
        calls = {name: FunctionCall("service/reports", self._keys.service_keys(name), args=()) for name in services}
        replies = await read_within_quota(self._script_runner, calls, max_bytes=MAX_NAMESPACE_REPORT_BYTES)
        parsed_bytes = Counter[str]()
        smallest_first = sorted(replies, key=lambda name: len(replies[name]))
        reports_by_service = {name: self._decode_reports(name, replies[name], parsed_bytes) for name in smallest_first}
        return [report for name in replies for report in reports_by_service[name]]

    async def _list_services(self) -> list[str]:
        key = self._keys.service_list_key
        # SRANDMEMBER serves as SMEMBERS with a limit.
        names = await self._script_runner.execute(RedisCommand(key, ("SRANDMEMBER", key, MAX_SERVICES)))
        return sorted(self._script_runner.filter_valid_subjects(names, key))

    def _decode_reports(self, service: str, reply: bytes, parsed_bytes: Counter[str]) -> list[InstanceReport]:
        """Return one service's load reports, and add their size to `parsed_bytes`, which is keyed by quota owner.

        Most of a report is request statistics, which stay encoded. The rest can take 60 times its size once it is
        parsed, so it must fit the smaller quota that applies to all other data. If it does not, the result is empty.
        """
        owner = get_quota_owner(service)
        reports = []
        for raw_id, text in pairs_to_dict(msgpack.unpackb(reply, raw=True)).items():
            instance = raw_id.decode(errors="replace")
            reported_at, _, content = text.partition(b" ")
            parsed_bytes[owner] += len(raw_id) + len(text)
            try:
                report = decode_report(content)
                parsed_bytes[owner] -= len(report.request_stats) + len(report.capture_stats)
                reports.append(InstanceReport(service, instance, records.parse_int(reported_at), report))
            except ValueError as error:  # a newer version of meshq may have written the report
                self._log_unreadable_report(service, instance, error)
            if parsed_bytes[owner] > MAX_NAMESPACE_BYTES:
                self._script_runner.warn_once(
                    f"ignoring the load reports of {service}, because {owner} has more than {MAX_NAMESPACE_BYTES} "
                    "bytes of them without the request statistics"
                )
                return []
        return reports

    def _log_unreadable_report(self, service: str, instance: str, error: ValueError) -> None:
        if self._error_deduplicator.is_new(service, instance):
            log.warning(
                "skipping an unreadable load report in Redis (service=%s, instance=%s): %s", service, instance, error
            )

    async def put_replay_progress(self, service: str, queue: str, progress: Mapping[str, int] | None) -> None:
        args = (queue, b"" if progress is None else encode_report(LoadReport(replay_progress=progress)))
        await self._script_runner.run("service/put_replay_progress", self._keys.service_keys(service), args)

    async def put_queue_depths(self, scope: str, depths: Mapping[str, int | None], ttl_seconds: float) -> None:
        key = self._keys.queue_depths_key(scope)
        command = ("SET", key, msgpack.packb(depths), "PX", round(ttl_seconds * 1000))
        await self._script_runner.execute(RedisCommand(key, command))

    async def get_queue_depths(self, scope: str) -> Mapping[str, int | None] | None:
        key = self._keys.queue_depths_key(scope)
        report = await self._script_runner.execute(RedisCommand(key, ("GETRANGE", key, 0, MAX_QUEUE_DEPTHS_BYTES)))
        try:
            return {
                queue: depth if type(depth) is int else None
                for queue, depth in msgpack.unpackb(report, max_array_len=0).items()
            }
        except ValueError, AttributeError:  # not a msgpack map
            return None

    async def put_overflows(self, caller: str, instance: str, overflows: Sequence[Overflow]) -> None:
        """Store the overflows under the caller's own keys, so that the ACL authenticates them.

        A mesh-wide index has a field `<callee> <caller>` for each pair of services with an overflow. Readers therefore
        load only the callers that concern them, and a mesh without an overflow costs them one call.
        """
        report_args = (OVERFLOW_TTL_MS, encode_record(overflows), instance)
        calls = [FunctionCall("service/put_expiring", [self._keys.overflows_key(caller)], report_args)]
        if pairs := {f"{overflow.callee} {caller}" for overflow in overflows}:
            index_args = (OVERFLOW_TTL_MS, "", *pairs)
            calls.append(FunctionCall("service/put_expiring", [self._keys.overflow_index_key], index_args))
        await self._script_runner.run_all(calls)

    async def get_overflows(self, callees: Collection[str] | None = None) -> Sequence[Overflow]:
        index_call = FunctionCall("service/read_expiring", [self._keys.overflow_index_key], (MAX_OVERFLOW_INDEX_BYTES,))
        (index,) = await self._script_runner.run_skipping_corrupt_data([index_call])
        if not isinstance(index, bytes):  # it is invalid or too large
            return []
        calls = {}
        for pair in pairs_to_dict(msgpack.unpackb(index, raw=True)):
            with suppress(ValueError):
                callee, caller = pair.decode().split(" ")
                if callees is None or callee in callees:
                    key = self._keys.overflows_key(validate_service_id(caller))
                    calls[caller] = FunctionCall("service/read_expiring", [key], args=())
        replies = await read_within_quota(self._script_runner, calls)
        overflows = (overflow for caller, reply in replies.items() for overflow in _decode_overflows(caller, reply))
        return [overflow for overflow in overflows if callees is None or overflow.callee in callees]

    async def add_retries(self, service: str, batch: RetryBatch) -> None:
        args: list[str | int] = [batch.writer, batch.sequence]
        for (due_ms, topic, queue), count in batch.counts.items():
            args += [f"{due_ms} {topic} {queue}", count]
        await self._script_runner.run("service/add_retries", [self._keys.retries_key(service)], args)

    async def get_retries(self, services: Collection[str]) -> Mapping[RetryBucket, int]:
        calls = {
            name: FunctionCall("service/read_expiring", [self._keys.retries_key(name)], args=()) for name in services
        }
        counts = {}
        for service, reply in (await read_within_quota(self._script_runner, calls)).items():
            for field, count in pairs_to_dict(msgpack.unpackb(reply, raw=True)).items():
                with suppress(ValueError):  # a writer's entry, or anything else that the service has written
                    due_ms, topic, queue = field.decode().split(" ", maxsplit=2)
                    owner, _ = parse_topic(topic)
                    if owner == service:
                        counts[RetryBucket(int(due_ms), topic, queue)] = records.parse_int(count)
        return counts

    async def record_calls(self, caller: str, topics: Sequence[str]) -> None:
        majors_by_service: dict[str, list[int]] = {}
        for service, major in map(parse_topic, topics):
            majors_by_service.setdefault(service, []).append(major)
        await self._script_runner.run_all(
            [
                FunctionCall("service/callers", self._keys.caller_keys(name), (CALLERS_TTL_MS, caller, *called_majors))
                for name, called_majors in majors_by_service.items()
            ]
        )

    async def get_callers(self, service: str) -> Mapping[tuple[int, str], int]:
        call = FunctionCall("service/callers", self._keys.caller_keys(service), (CALLERS_TTL_MS,))
        (fields_and_values,) = await self._script_runner.run_skipping_corrupt_data([call])
        callers: dict[tuple[int, str], int] = {}
        for field, called_at in pairs_to_dict(fields_and_values or ()).items():
            with suppress(ValueError):  # skip invalid entries: every service can write to this hash
                major, _, caller = field.decode().partition(" ")
                callers[parse_major(major), validate_service_id(caller)] = int(called_at)
        return callers


def _decode_overflows(caller: str, reply: bytes) -> Iterator[Overflow]:
    """Yield the reports in one service's hash, except those that are malformed or claim another service's name."""
    for report in pairs_to_dict(msgpack.unpackb(reply, raw=True)).values():
        with suppress(ValueError):
            overflows = decode_record(report, list[Overflow], max_bytes=MAX_REPORT_BYTES)
            yield from (overflow for overflow in overflows if overflow.caller == caller)
