"""The applications in the pods. They follow each message's script, and record what they receive."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress

from meshq.core.http.grpc import Status
from meshq.core.http.messages import get_header
from meshq.interfaces import HttpExchange
from meshq.runtime.tasks import run_with_timeout
from tests.simulation import waits
from tests.simulation.clients import submit
from tests.simulation.cluster import Member
from tests.simulation.history import NEVER, Attempt, Miss
from tests.simulation.scenario import DEFERRAL_SECONDS, LONG_BACKOFF_SECONDS
from tests.support.harness import AppRequest, grpc
from tests.support.harness.http import STREAM_HEAD

APP_FAULTS = {"failing-instance": 500, "hanging-instance": 500, "failing-dependency": 503}
"""The status with which an app responds during each of its faults."""
CHILD_POLL_SECONDS = 2.0
MAX_WAIT_SECONDS = 300.0
"""The time after which a parent gives up on its children, so that one stuck child does not prolong the run."""


def install_client(member: Member) -> None:
    """Run the app of a calling service, which receives only callbacks."""
    history = member.deployment.cluster.history

    def receive_callback(request: AppRequest) -> None:
        message = history.messages[request.target.removeprefix("/")]
        message.callback_count += 1
        history.log(f"{message.name} calls back")
        request.respond()

    member.pod.app.handler = receive_callback


def _build_headers(attempt: Attempt) -> dict[str, str]:
    if attempt.awaited:
        return {"Meshq-Wait": ", ".join(f"{name}={seconds}s" for name, seconds in attempt.awaited.items())}
    return {"Retry-After": str(attempt.retry_after)} if attempt.retry_after else {}


class Server:
    """The app of `work` and `orders`. It responds with the message's name, and stops work when its client disconnects."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._cluster = member.deployment.cluster
        self._history = self._cluster.history
        is_serial = self._cluster.scenario.has("serial") and member.replica.service == "work"
        self._processor = asyncio.Lock() if is_serial else nullcontext()
        member.pod.app.handler = self._receive_http
        member.grpc_app.handler = self._receive_grpc

    def _receive_http(self, request: AppRequest) -> None:
        name = request.headers["X-Name"]

        async def respond(attempt: Attempt, status: int) -> None:
            if attempt.message.stream_seconds:
                await self._stream(request, attempt, is_broken=status != 200)
            else:
                is_job = attempt.message.kind == "job"
                body = self._cluster.scenario.get_result(name) if is_job else name.encode()
                request.respond(status, body, headers=_build_headers(attempt))

        message = self._history.messages[name]
        replica = self._member.replica
        if not replica.has_path(message):
            message.misses.append(Miss(self._history.now, replica))
            self._history.log(f"{name} gets 404 on {replica.name}")
            request.respond(404)
            return
        if message.ignores_timeout:
            request.ignore_disconnect()
        message_id = request.headers.get("Meshq-Message-Id", "")
        request.on_disconnect(self._start(name, respond, message_id, request.headers.get("Meshq-Attempt-Id", "")))

    async def _stream(self, request: AppRequest, attempt: Attempt, *, is_broken: bool) -> None:
        attempt.streaming_at = self._history.now
        body = attempt.message.name.encode()
        request.transport.write(STREAM_HEAD + b"%x\r\n%b\r\n" % (len(body), body))
        await asyncio.sleep(0.2 if is_broken else attempt.message.stream_seconds)
        request.respond_raw(b"" if is_broken else b"0\r\n\r\n")

    def _receive_grpc(self, exchange: HttpExchange) -> None:
        name = get_header(exchange.request.headers, b"x-name") or b""
        message_id = get_header(exchange.request.headers, b"meshq-message-id") or b""

        async def respond(_: Attempt, status: int) -> None:
            grpc.respond(exchange, Status.OK if status == 200 else Status.INTERNAL, name)

        exchange.on_disconnect(self._start(name.decode(), respond, message_id=message_id.decode()))

    def _start(
        self, name: str, respond: Callable[[Attempt, int], Awaitable[None]], message_id: str, attempt_id: str = ""
    ) -> Callable[[], None]:
        """Start a handler, and return the function that interrupts it."""
        history = self._history
        attempt = Attempt(
            history.messages[name],
            self._member.replica,
            history.now,
            is_from_mesh=bool(message_id),
            message_id=message_id or "",
            attempt_id=attempt_id,
        )
        attempt.message.attempts.append(attempt)
        history.attempts.append(attempt)
        history.log(f"{name} starts on {attempt.replica.name}")

        async def handle() -> None:
            status = await self._work(attempt, message_id)
            await respond(attempt, status)
            attempt.status = status
            attempt.ended_at = history.now
            history.log(f"{name} ends with {attempt.status} on {attempt.replica.name} {attempt.awaited or ''}".rstrip())
            is_unfinished_job = attempt.message.kind == "job" and status != 200 and not attempt.message.is_sleeper
            if is_unfinished_job and self._cluster.scenario.has("wakes"):
                self._cluster.spawn(waits.wake_sometimes(self._cluster, attempt))

        def interrupt() -> None:
            if task.cancel():
                attempt.ended_at = history.now
                history.log(f"{name} is interrupted on {attempt.replica.name}")

        task = self._cluster.spawn(handle())
        return interrupt

    async def _work(self, attempt: Attempt, message_id: str) -> int:
        message = attempt.message
        for fault in self._history.find_periods(APP_FAULTS, since=self._history.now):
            if fault.replica in (None, attempt.replica):
                attempt.fault = fault.name
                await asyncio.sleep(0.01)
                while fault.name == "hanging-instance" and fault.ended_at > self._history.now:
                    await asyncio.sleep(1)
                return APP_FAULTS[fault.name]
        if message.kind == "job" and self._cluster.scenario.has("checkpoints"):
            self._cluster.spawn(self._use_checkpoint(attempt))
        if message.waits:
            await waits.load_values(self._member, attempt)
        for child in message.children:
            parent_id = message_id if child.parent else ""
            while (status := (await submit(self._cluster, self._member, child, parent_id=parent_id)).status) != 202:
                if status == 410:  # it was cancelled, so its key stays refused
                    return 400
                await asyncio.sleep(CHILD_POLL_SECONDS)
        if message.waits_for_children and not await run_with_timeout(
            self._wait_for_children(attempt), MAX_WAIT_SECONDS
        ):
            return 400
        async with self._processor:
            attempt.computing_at = self._history.now
            await asyncio.sleep(message.seconds)
        return await self._choose_status(attempt)

    async def _choose_status(self, attempt: Attempt) -> int:
        message = attempt.message
        position = sum(bool(each.status) and not (each.fault or each.awaited) for each in message.attempts)
        status = message.script[position] if position < len(message.script) else 200
        if message.waits:
            await waits.save_step(self._member, attempt, number=0)
            if status == 200 or not message.fails_before_waits:
                attempt.awaited = await waits.run_steps(self._member, attempt)
        if attempt.awaited:
            return 429
        if status >= 429 and message.has_long_backoff and not position:
            attempt.retry_after = LONG_BACKOFF_SECONDS
        elif status == 429:
            attempt.retry_after = DEFERRAL_SECONDS
        return status

    async def _use_checkpoint(self, attempt: Attempt) -> None:
        """Load the checkpoint, and save one that names this attempt. The work takes as long as without checkpoints."""
        history = self._history
        path = f"/v1/jobs/{attempt.message_id}/checkpoint"
        with suppress(ConnectionError):
            response = await self._member.pod.api(f"GET {path}")
            if response.status in (200, 204):
                attempt.loaded_at = attempt.started_at
                attempt.resumed_from = history.attempts[response.json()] if response.body else None
            await asyncio.sleep(attempt.message.seconds / 2)
            if attempt.is_open(history.now):
                attempt.has_sent_checkpoint = True
                response = await self._member.pod.api(f"PUT {path}", json=history.attempts.index(attempt))
                attempt.saved_at = history.now if response.status == 204 else NEVER

    async def _wait_for_children(self, attempt: Attempt) -> None:
        for child in attempt.message.children:
            headers = {} if child.parent else {"Meshq-Attempt-Id": attempt.attempt_id}
            if not await self._is_pending(child.id, headers):
                continue
            # The parent keeps its slot until its second poll.
            attempt.wait_started_at = min(attempt.wait_started_at, self._history.now)
            is_held = self._cluster.scenario.get_random(child.name, "held").random() < 0.5
            while await self._is_pending(child.id, headers, is_held=is_held):
                await asyncio.sleep(CHILD_POLL_SECONDS)
        attempt.wait_ended_at = self._history.now
        self._history.log(f"{attempt.message.name} has the outcomes of its children")

    async def _is_pending(self, job_id: str, headers: dict[str, str], *, is_held: bool = False) -> bool:
        pod = self._member.pod
        try:
            if is_held:  # as the SDK does
                response = await pod.api(
                    f"GET /v1/jobs/{job_id}/result?keepWaiting=true", headers={"Prefer": "wait=30", **headers}
                )
            else:
                await self._cluster.harness.settle()
                response = await pod.request(f"GET /v1/jobs/{job_id}/result", headers=headers)
        except ConnectionError:  # the sidecar is stopping, and is about to interrupt this handler
            return True
        return response.status != 404 and "Meshq-Job-State" not in response.headers
