"""Figures of RabbitMQ's queues from its management API.

One request gets all queues of the virtual host, with only the needed columns. The figures are up to 5 s old, and even
those of one queue may come from different moments.

If the API leaves out a figure, it is unknown, never 0 (KEDA issue 7180): the queue has no leader, its node is down, or
its statistics were lost. If a queue's leader has just moved, the queue has no `state` for some seconds, and shows 0
messages whatever it holds.

In two cases a missing figure is 0: acknowledgements of a queue that never had a consumer, and all statistics of a queue
that is empty and was not used since the broker started. If such statistics were lost after all, the counter falls and
comes back, which meshq.core.scaling.counters recognises. With `management.rates_mode = none` the broker keeps no
statistics of any queue. So if no queue has any, this adapter asks for the mode. If statistics are disabled
altogether, listing fails, so that callers report it and fall back to AMQP."""

import asyncio
import base64
import http.client
import json
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import closing
from http import HTTPStatus
from math import isfinite
from typing import Any, TypeVar
from urllib.parse import SplitResult, quote, unquote, urlsplit

from meshq.adapters.amqp import url as amqp_url
from meshq.core.acl.definitions import as_object, counts_messages
from meshq.core.names import show_server
from meshq.interfaces import Clock, QueueStats

PORT = 15672
COLUMNS = (
    "name",
    "state",
    "leader",
    "arguments.x-single-active-consumer",
    "messages_ready",
    "messages_unacknowledged",
    "consumers",
    "head_message_timestamp",
    "message_stats.publish_details.rate",
    "message_stats.deliver_get_details.rate",
    "message_stats.publish",
    "message_stats.ack",
    "message_stats.deliver_no_ack",
    "message_stats.get_no_ack",
)
OVERVIEW = "/api/overview?columns=rates_mode,disable_stats"
STATISTICS_DISABLED = (
    "the broker's queue statistics are disabled: remove management_agent.disable_metrics_collector and "
    "management.disable_stats from rabbitmq.conf"
)
DONE = ("ack", "deliver_no_ack", "get_no_ack")
"""The three ways in which a consumer takes a message from a queue."""
NOBODY_KNOWS = frozenset({None, "down", "minority", "crashed", "stopped", "terminated"})
"""In these states a queue's figures are missing or old."""


class RabbitStats:
    """Reads the figures of queues. The URLs are as for `endpoint`."""

    def __init__(self, broker_url: str, management_url: str, clock: Clock) -> None:
        self._clock = clock
        self._endpoint = endpoint(broker_url, management_url, clock)
        self._target = f"/api/queues/{quote(amqp_url.parse(broker_url).vhost, safe='')}?columns={','.join(COLUMNS)}"

    async def queues(self) -> list[QueueStats]:
        """Every queue of the virtual host. Raises OSError, whose message says why there are no figures."""
        return await aside(self._ask)

    def _ask(self) -> list[QueueStats]:
        answer = self._answer(self._target)
        if not isinstance(answer, list) or not all(isinstance(queue, dict) for queue in answer):
            raise self._endpoint.other()
        if not answer or any("message_stats" in queue for queue in answer):
            counts = True
        else:
            overview = self._overview()
            # With management.enable_queue_totals, a broker without statistics still reports depths.
            if overview.get("disable_stats") and not any("messages_ready" in queue for queue in answer):
                raise OSError(STATISTICS_DISABLED)
            counts = counts_messages(overview)
        return list(_read(answer, self._clock.mesh_ms() / 1000, counts))

    def _overview(self) -> dict[str, Any]:
        try:
            return as_object(self._answer(OVERVIEW))
        except OSError:
            return {}

    def _answer(self, target: str) -> Any:
        """Raises OSError."""
        body = self._endpoint.ask(target)
        try:
            return json.loads(body)
        except (ValueError, RecursionError) as error:
            raise self._endpoint.no_answer(error) from error


def _read(queues: Iterable[dict[str, Any]], now: float, counts: bool) -> Iterable[QueueStats]:
    """`counts` says whether the broker counts the messages that leave its queues."""
    for queue in queues:
        name = str(queue.get("name", ""))
        single = (
            as_object(queue.get("arguments")).get("x-single-active-consumer") is True if "arguments" in queue else None
        )
        if queue.get("state") in NOBODY_KNOWS or not queue.get("leader", True):
            yield QueueStats(name, single=single)
            continue
        stamp = _number(queue.get("head_message_timestamp"))
        stats = as_object(queue.get("message_stats"))
        yield QueueStats(
            name,
            ready=count(queue.get("messages_ready")),
            in_flight=count(queue.get("messages_unacknowledged")),
            consumers=count(queue.get("consumers")),
            oldest_age_seconds=None if stamp is None else max(0.0, now - stamp),
            in_rate=_number(as_object(stats.get("publish_details")).get("rate")),
            out_rate=_number(as_object(stats.get("deliver_get_details")).get("rate")),
            done=_done(queue) if counts else None,
            single=single,
        )


def _done(queue: dict[str, Any]) -> float | None:
    if "message_stats" not in queue:
        empty = queue.get("messages_ready") == 0 and queue.get("messages_unacknowledged") == 0
        return 0.0 if empty else None
    stats = as_object(queue.get("message_stats"))
    if "ack" not in stats:
        return 0.0 if _number(stats.get("publish")) is not None else None
    counted = [_number(stats.get(each, 0)) for each in DONE]
    known = [each for each in counted if each is not None]
    return sum(known) if len(known) == len(counted) else None


def _number(value: Any) -> float | None:
    return float(value) if isinstance(value, int | float) and not isinstance(value, bool) and isfinite(value) else None


def count(value: Any) -> int | None:
    number = _number(value)
    return None if number is None else int(number)


TIMEOUT = 5.0
"""Seconds. A node under an alarm, or with thousands of queues, still answers in this time."""
MAX_ANSWER = 64 * 2**20
_PIECE = 2**18
PAUSES = (0.2, 1.0)
"""Seconds before each repeat of a request. RabbitMQ answers 500 if something that it is reading is deleted meanwhile.
All of meshq's requests are idempotent."""
MOST_REASON = 1000
"""The most bytes that are read of a refusal."""
SUCCESS = range(200, 300)

T = TypeVar("T")


async def aside(work: Callable[[], T]) -> T:
    """Run `work` in a thread that does not keep the program alive. A thread of asyncio.to_thread would, for as long as
    it waits for a silent node."""
    found = Future[T]()
    found.set_running_or_notify_cancel()  # after this nobody can cancel the future, so the thread may always set its result

    def run() -> None:
        try:
            found.set_result(work())
        except BaseException as error:  # noqa: BLE001 - raised where it is awaited
            found.set_exception(error)

    threading.Thread(target=run, name="ask RabbitMQ", daemon=True).start()
    return await asyncio.wrap_future(found)


class Endpoint:
    """An HTTP endpoint of the broker, called `what` in errors. `setting` is the setting that its URL came from. An
    invalid URL raises ValueError.

    It follows no redirect and uses no proxy of the environment: the broker's password must not go to another address."""

    def __init__(self, url: str, what: str, setting: str, clock: Clock, user: tuple[str, str] | None = None) -> None:
        """`user` is the name and password to use if the URL has none."""
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"{what}'s URL must begin with http:// or https://")
        self._connect = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
        self._host, self._port = parts.hostname, parts.port or self._connect.default_port
        self._path = parts.path.rstrip("/")
        self._headers = {"User-Agent": "meshq", "Connection": "close", **_authorization(parts, user)}
        self._what = what
        self._setting = setting
        self._where = f"{self._host}:{self._port}"
        self._clock = clock

    def ask(self, target: str, method: str = "GET", body: bytes | None = None, seconds: float | None = None) -> bytes:
        """Ask for a path and query below the URL. Blocks. The OSError says why there is no answer."""
        for pause in (0, *PAUSES):
            time.sleep(pause)
            status, answer = self._ask_once(target, method, body, seconds or TIMEOUT)
            if status in SUCCESS:
                return answer
            if status != HTTPStatus.INTERNAL_SERVER_ERROR:
                break
        why = "refuses the user" if status in (401, 403) else f"answers {status} {answer.decode(errors='replace')}"
        raise OSError(f"{self._what} at {self._where} {why.rstrip()}; set {self._setting}")

    def _ask_once(self, target: str, method: str, body: bytes | None, seconds: float) -> tuple[int, bytes]:
        """The status and the body. The body of a refusal is read only if a change was refused."""
        headers = self._headers if body is None else {**self._headers, "Content-Type": "application/json"}
        try:
            with closing(self._connect(self._host, self._port, timeout=seconds)) as connection:
                connection.request(method, self._path + target, body, headers)
                with connection.getresponse() as answer:
                    if answer.status in SUCCESS:
                        return answer.status, self._read(answer, self._clock.monotonic() + seconds)
                    return answer.status, b"" if method == "GET" else answer.read(MOST_REASON)
        except http.client.HTTPException as error:
            raise self.no_answer("the answer broke off or is not HTTP") from error
        except OSError as error:
            raise self.no_answer(error) from error

    def no_answer(self, reason: object) -> OSError:
        return OSError(f"{self._what} at {self._where} gives no answer ({reason}); set {self._setting}")

    def other(self) -> OSError:
        return OSError(f"the server at {self._where} is not {self._what}; set {self._setting}")

    def _read(self, answer: http.client.HTTPResponse, until: float) -> bytes:
        pieces: list[bytes] = []
        size = 0
        while piece := answer.read1(_PIECE):
            pieces.append(piece)
            size += len(piece)
            if size > MAX_ANSWER:
                raise OSError(f"its answer is over {MAX_ANSWER // 2**20} MiB")
            if self._clock.monotonic() > until:
                raise TimeoutError("timed out")
        if answer.length:  # the answer is shorter than announced
            raise http.client.IncompleteRead(b"")
        return b"".join(pieces)


def endpoint(broker_url: str, management_url: str, clock: Clock) -> Endpoint:
    """The management API. Without `management_url` it is on port 15672 of the broker's first host. Without a user in
    that URL, the broker's own user is taken. An invalid URL raises ValueError."""
    broker = amqp_url.parse(broker_url)
    url = management_url or f"http://{show_server(broker.hosts[0][0], PORT)}"
    return Endpoint(url, "the broker's management API", "MESHQ_MANAGEMENT_URL", clock, (broker.user, broker.password))


def _authorization(parts: SplitResult, user: tuple[str, str] | None) -> dict[str, str]:
    if parts.username is not None:
        user = unquote(parts.username), unquote(parts.password or "")
    if user is None:
        return {}
    token = base64.b64encode(":".join(user).encode()).decode()
    return {"Authorization": f"Basic {token}"}
