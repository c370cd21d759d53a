"""Reads load reports within their namespace's quota.

Most of a report is request statistics, which stay encoded. The rest can take 60 times its size once it is parsed, so
it must fit the smaller quota that applies to all other data.
"""

from collections import Counter
from collections.abc import Callable, Iterable

import msgpack

from meshq.core.registry.load_reports import InstanceReport, decode_report
from meshq.registry.redis import records
from meshq.registry.redis.keys import RegistryKeys
from meshq.registry.redis.quota import MAX_NAMESPACE_BYTES, get_quota_owner, read_within_quota
from meshq.registry.redis.scripts import FunctionCall, ScriptRunner

MAX_NAMESPACE_REPORT_BYTES = 16 * 2**20
"""Includes the request statistics. The report of an instance with four callers has about 1 KB."""


async def read_reports(
    scripts: ScriptRunner,
    keys: RegistryKeys,
    services: Iterable[str],
    on_unreadable: Callable[[str, str, ValueError], None],
) -> list[InstanceReport]:
    """Return the services' reports, leaving out the largest services of a namespace that exceeds a quota.

    `on_unreadable` receives the service, the instance and the error of each malformed report.
    """
    calls = {name: FunctionCall("service/reports", keys.service_keys(name), args=()) for name in services}
    replies = await read_within_quota(scripts, calls, max_bytes=MAX_NAMESPACE_REPORT_BYTES)
    parsed_bytes = Counter[str]()

    def decode_service_reports(service: str) -> list[InstanceReport]:
        owner = get_quota_owner(service)
        reports = []
        for raw_id, text in records.pairs_to_dict(msgpack.unpackb(replies[service], raw=True)).items():
            instance = raw_id.decode(errors="replace")
            reported_at, _, content = text.partition(b" ")
            parsed_bytes[owner] += len(raw_id) + len(text)
            try:
                report = decode_report(content)
                parsed_bytes[owner] -= len(report.request_stats) + len(report.capture_stats)
                reports.append(InstanceReport(service, instance, records.parse_int(reported_at), report))
            except ValueError as error:  # a newer version of meshq may have written the report
                on_unreadable(service, instance, error)
            if parsed_bytes[owner] > MAX_NAMESPACE_BYTES:
                scripts.warn_once(
                    f"ignoring the load reports of {service}, because {owner} has more than {MAX_NAMESPACE_BYTES} "
                    "bytes of them without the request statistics"
                )
                return []
        return reports

    smallest_first = sorted(replies, key=lambda name: len(replies[name]))
    reports_by_service = {name: decode_service_reports(name) for name in smallest_first}
    return [report for name in replies for report in reports_by_service[name]]
