"""Measures the gateway's route lookup time in a large route table. `make bench` prints the result."""

import time
from statistics import median

from meshq.gateway.matching import MatchConditions, RequestAttributes, RouteTable, normalize_path

HOST_COUNT, PATHS_PER_HOST = 10, 100
PORT = 80
PASSES = 50
GOAL_MICROSECONDS = 20
HEADERS = [(b"Accept", b"application/json"), (b"User-Agent", b"bench"), (b"X-Tenant", b"a")]


def _build_conditions(number: int) -> MatchConditions:
    """Return the conditions of a route, cycling through exact path, prefix, and prefix with method and header."""
    path = b"/api/service-%d" % number
    if number % 3 == 0:
        return MatchConditions(path + b"/items/7", is_exact=True)
    return (
        MatchConditions(path)
        if number % 3 == 1
        else MatchConditions(path, method=b"GET", headers=((b"x-tenant", b"a"),))
    )


def measure_lookup_microseconds() -> float:
    """Return the time to match one raw request path to its rule, as the median over passes through all routes."""
    hosts = [f"shop-{number}.example.com" for number in range(HOST_COUNT)]
    rules = {host: [(_build_conditions(number), (host, number)) for number in range(PATHS_PER_HOST)] for host in hosts}
    table = RouteTable({PORT: {"*.example.com": rules}})
    requests = [
        (host, number, b"/api/service-%d/items/7" % number) for host in hosts for number in range(PATHS_PER_HOST)
    ]
    durations = []
    for _ in range(PASSES):
        started_at = time.perf_counter()
        for host, number, path in requests:
            match = table.find(PORT, host, RequestAttributes(b"GET", normalize_path(path) or b"", b"", HEADERS))
            if match is None or match.rule != (host, number):
                raise RuntimeError(f"{host} {path!r} matched the wrong route: {match}")
        durations.append(time.perf_counter() - started_at)
    return median(durations) / len(requests) * 1e6


def format_result() -> str:
    return f"route lookup among {HOST_COUNT * PATHS_PER_HOST:,} routes: {measure_lookup_microseconds():.1f} µs (goal {GOAL_MICROSECONDS})"
