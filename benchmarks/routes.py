"""How long the gateway takes to find one of many routes. `make bench` prints it below the gateway's table."""

import time
from statistics import median

from meshq.gateway.matching import Asked, Conditions, RouteTable, normal_path

HOSTS, PATHS = 10, 100
PORT = 80
PASSES = 50
GOAL_MICROSECONDS = 20
FIELDS = [(b"Accept", b"application/json"), (b"User-Agent", b"bench"), (b"X-Tenant", b"a")]


def _conditions(number: int) -> Conditions:
    """A third each: an exact path; a prefix; a prefix with a method and a header."""
    path = b"/api/service-%d" % number
    if number % 3 == 0:
        return Conditions(path + b"/items/7", exact=True)
    return Conditions(path) if number % 3 == 1 else Conditions(path, method=b"GET", headers=((b"x-tenant", b"a"),))


def microseconds() -> float:
    """For one request, from its path as sent to its rule: the median of passes that each ask once for every route."""
    hosts = [f"shop-{number}.example.com" for number in range(HOSTS)]
    rules = {host: [(_conditions(number), (host, number)) for number in range(PATHS)] for host in hosts}
    table = RouteTable({PORT: {"*.example.com": rules}})
    requests = [(host, number, b"/api/service-%d/items/7" % number) for host in hosts for number in range(PATHS)]
    took = []
    for _ in range(PASSES):
        begun = time.perf_counter()
        for host, number, path in requests:
            found = table.find(PORT, host, Asked(b"GET", normal_path(path) or b"", b"", FIELDS))
            if found is None or found.rule != (host, number):
                raise RuntimeError(f"{host} {path!r} found {found}")
        took.append(time.perf_counter() - begun)
    return median(took) / len(requests) * 1e6


def line() -> str:
    return f"one of {HOSTS * PATHS:,} routes is found in {microseconds():.1f} µs (goal {GOAL_MICROSECONDS})"
