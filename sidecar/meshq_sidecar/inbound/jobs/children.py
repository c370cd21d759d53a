"""Makes a job that has `Meshq-Parent` the child of the job that this instance is running.

The child inherits the parent's labels, and is cancelled with the parent. `waiting_handlers` tracks when the parent waits for it.

A job with an idempotency key keeps its ID when it is sent again, so a *submission* token tells the sends apart. A
child's token is derived from its parent, which lets a retried parent recognize a child that has already failed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus

from msgspec.structs import replace

from meshq.core.errors import Code, as_problem_error, problem_error
from meshq.core.http.messages import HttpResponse
from meshq.core.jobs.labels import inherit_labels
from meshq.core.jobs.record import JobState, derive_child_submission, is_same_run
from meshq.core.names import parse_topic
from meshq.core.protocol.message import Lineage
from meshq.interfaces import Store, StoreUnavailableError
from meshq.messaging.message import OutboundCall, SendCall
from meshq_sidecar.inbound.jobs.tracker import ChildKey, TrackedJob
from meshq_sidecar.inbound.jobs.waiting_handlers import Child, parent_requeued_response
from meshq_sidecar.inbound.receiver import Receiver

FOLLOW_INTERVAL_SECONDS = 0.5
"""How often a held submission keeps its parent's timeout paused, and checks whether a drain has stranded the child."""


@dataclass(frozen=True, slots=True)
class AdoptChildren:
    """Middleware for outbound jobs: `inner` sends the job. `get_outcome` returns a job's result."""

    service: str
    store: Store
    get_receiver: Callable[[], Receiver]
    get_outcome: Callable[[str], Awaitable[HttpResponse]]

    def __call__(self, inner: SendCall, message: OutboundCall) -> Awaitable[HttpResponse]:
        options = message.call.job
        if options is None or not options.parent:
            return inner(message)
        receiver = self.get_receiver()
        if not receiver.awaits_response(options.parent):
            raise problem_error(
                Code.DENIED,
                f"Meshq-Parent: this instance is not handling a job with the ID {options.parent}. "
                "It may have finished, timed out or been cancelled",
            )
        parent = receiver.jobs.find_running(options.parent)
        if parent is None:  # the ID is that of a call or an event, so send an ordinary job
            call = replace(message.call, job=options._replace(parent=""))
            return inner(replace(message, call=call))
        parent_request = parent.message.request
        with as_problem_error(Code.BAD_HEADER, "Meshq-Label, with the parent's labels"):
            labels = inherit_labels(parent_request.durable_options.labels, options.labels)
        parent_lineage = parent_request.durable_options.lineage or Lineage(parent="", root=parent_request.id, depth=0)
        child = replace(
            message,
            call=replace(message.call, job=options._replace(labels=labels)),
            submission=derive_child_submission(parent_request, message.submission) if message.submission else "",
            lineage=Lineage(parent=parent_request.id, root=parent_lineage.root, depth=parent_lineage.depth + 1),
        )
        send = self._send_unless_failed if options.wait_seconds and child.submission else self._send
        _, major = parse_topic(child.route.topic)
        tracked = receiver.parents.add_child(parent.message.handle, child.id, child.call.address.service, major)
        response = send(inner, child, parent)
        return self._wait(tracked, response) if options.wait_seconds else response

    async def _wait(self, child: Child, sending: Awaitable[HttpResponse]) -> HttpResponse:
        """Let the parent wait during a send with `wait=N`, and return the response once it has resumed."""
        response = asyncio.ensure_future(sending)
        try:
            while not response.done():
                await self.get_receiver().parents.follow(child)
                with child.parent.holding_request():
                    await asyncio.wait([response], timeout=FOLLOW_INTERVAL_SECONDS)
                if child.parent.is_requeued and not response.done():
                    return parent_requeued_response()
            while child.parent.is_waiting:
                await child.parent.try_resume()
        except asyncio.CancelledError:
            has_response = response.done() and not response.cancelled() and response.exception() is None
            if has_response and (stream := response.result().stream) is not None:
                stream.cancel()
            raise
        finally:
            response.cancel()
        return response.result()

    async def _send_unless_failed(self, inner: SendCall, child: OutboundCall, parent: TrackedJob) -> HttpResponse:
        """Return the outcome of a child that has already failed, and send any other.

        The receiver drops the copy of a failed job, so a client that waits would not get its outcome.
        """
        with suppress(StoreUnavailableError):
            record = await self.store.get_job(child.call.address.service, self.service, child.id)
            if (
                record is not None
                and record.state == JobState.FAILED
                and is_same_run(record.submission, child.submission)
            ):
                return await self.get_outcome(child.id)
        return await self._send(inner, child, parent)

    def _send(self, inner: SendCall, child: OutboundCall, parent: TrackedJob) -> Awaitable[HttpResponse]:
        """Send the child, and remember it in case the parent is cancelled."""
        sending = inner(child)
        key = ChildKey(child.call.address.service, child.id)
        jobs = self.get_receiver().jobs
        jobs.add_child(parent, key)

        async def finish_sending() -> HttpResponse:
            response = await sending
            if response.status == HTTPStatus.ACCEPTED:
                await jobs.confirm_child(parent, key)
            elif parent.children:  # it was rejected, or has finished
                parent.children.discard(key)
            return response

        return finish_sending()
