"""Links a job to the running handler that sends it.

A job that has `Meshq-Parent` becomes the child of that job: it inherits the parent's labels, is one level deeper, and is
cancelled with the parent. A unique job gets only the labels and the depth, because it also does the work of the jobs that it
has replaced. `waiting_handlers` tracks when a handler waits for a job, as during a submission with `wait=N`.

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
from meshq.core.jobs.allowances import get_depth
from meshq.core.jobs.labels import inherit_labels
from meshq.core.jobs.record import JobState, derive_child_submission, is_same_run
from meshq.core.names import parse_topic
from meshq.core.protocol.call import JobOptions
from meshq.core.protocol.message import Lineage, Request
from meshq.interfaces import Clock, JobStore, StoreUnavailableError
from meshq.messaging.durable.submit import build_receipt
from meshq.messaging.message import Acceptance, OutboundCall, SendCall
from meshq_sidecar.inbound.jobs.tracked_job import ChildKey, TrackedJob
from meshq_sidecar.inbound.jobs.waiting_handlers import AwaitedJob, handler_requeued_response
from meshq_sidecar.inbound.receiver import Receiver

FOLLOW_INTERVAL_SECONDS = 0.5
"""How often a held submission keeps its handler's timeout paused, and checks whether a drain has stranded the job."""


@dataclass(frozen=True, slots=True)
class AdoptChildren:
    """Middleware for outbound jobs: `inner` sends the job. `get_outcome` returns a job's result."""

    service: str
    store: JobStore
    clock: Clock
    get_receiver: Callable[[], Receiver]
    get_outcome: Callable[[str], Awaitable[HttpResponse]]

    def __call__(self, inner: SendCall, message: OutboundCall) -> Awaitable[HttpResponse]:
        options = message.call.job
        if options is None or not (options.parent or options.wait_seconds):
            return inner(message)
        sender = self._find_sender(options.parent) if options.parent else None
        if sender is not None and not options.unique_key:
            child = _adopt(message, options, sender.message.request)
            may_have_finished = child.submission and (options.wait_seconds or sender.message.may_have_run)
            send = self._send_unless_finished if may_have_finished else self._send
            awaited = self._track(sender.message.handle.attempt_id, child, is_child=True)
            response = send(inner, child, sender)
        else:
            message = _detach(message, options, None if sender is None else sender.message.request)
            attempt_id = options.attempt_id if sender is None else sender.message.handle.attempt_id
            response = inner(message)
            awaited = self._track(attempt_id, message) if options.wait_seconds else None
        return self._wait(awaited, response) if awaited is not None and options.wait_seconds else response

    def _find_sender(self, message_id: str) -> TrackedJob | None:
        """Return the running job that `Meshq-Parent` names, or None if that is a call or an event.

        Raises:
            ProblemError: The app is not handling such a message.
        """
        receiver = self.get_receiver()
        if not receiver.awaits_response(message_id):
            raise problem_error(
                Code.DENIED,
                f"Meshq-Parent: this instance is not handling a job with the ID {message_id}. "
                "It may have finished, timed out or been cancelled",
            )
        return receiver.jobs.leases.find_running(message_id)

    def _track(self, attempt_id: str, job: OutboundCall, *, is_child: bool = False) -> AwaitedJob | None:
        handler = self.get_receiver().jobs.waiting_handlers.find(attempt_id)
        if handler is None or job.route.worker is not None:  # an external worker's job has no outcome to wait for
            return None
        _, major = parse_topic(job.route.topic)
        return handler.add(job.id, job.call.address.service, major, is_child=is_child)

    async def _wait(self, job: AwaitedJob, sending: Awaitable[HttpResponse]) -> HttpResponse:
        """Let the handler wait during a send with `wait=N`, and return the response once it has resumed."""
        response = asyncio.ensure_future(sending)
        try:
            while not response.done():
                await self.get_receiver().jobs.waiting_handlers.follow(job)
                with job.handler.holding_request():
                    await asyncio.wait([response], timeout=FOLLOW_INTERVAL_SECONDS)
                if job.handler.is_requeued and not response.done():
                    return handler_requeued_response()
            while job.handler.is_waiting:
                await job.handler.try_resume()
        except asyncio.CancelledError:
            has_response = response.done() and not response.cancelled() and response.exception() is None
            if has_response and (stream := response.result().stream) is not None:
                stream.cancel()
            raise
        finally:
            response.cancel()
            job.forget()
        return response.result()

    async def _send_unless_finished(self, inner: SendCall, child: OutboundCall, parent: TrackedJob) -> HttpResponse:
        """Respond for a child that has finished in an earlier attempt of its parent, and send any other.

        The receiver drops the copy of a failed job, so a client that waits would not get its outcome. The copy of a
        succeeded one would only extend its result.
        """
        assert child.call.job is not None
        with suppress(StoreUnavailableError):
            record = await self.store.get_job(child.call.address.service, self.service, child.id)
            if record is not None and is_same_run(record.submission, child.submission):
                has_result = record.state == JobState.SUCCEEDED and record.result_until_ms > self.clock.mesh_ms()
                if child.call.job.wait_seconds and (has_result or record.state == JobState.FAILED):
                    return await self.get_outcome(child.id)
                if has_result:
                    return build_receipt(child, Acceptance.CONFIRMED)
        return await self._send(inner, child, parent)

    def _send(self, inner: SendCall, child: OutboundCall, parent: TrackedJob) -> Awaitable[HttpResponse]:
        """Send the child, and remember it in case the parent is cancelled."""
        sending = inner(child)
        key = ChildKey(child.call.address.service, child.id)
        children = self.get_receiver().jobs.children
        children.add_child(parent, key)

        async def finish_sending() -> HttpResponse:
            response = await sending
            if response.status == HTTPStatus.ACCEPTED:
                await children.confirm_child(parent, key)
            elif parent.children:  # it was rejected, or has finished
                parent.children.discard(key)
            return response

        return finish_sending()


def _adopt(message: OutboundCall, options: JobOptions, parent: Request) -> OutboundCall:
    lineage = parent.durable_options.lineage
    root = parent.id if lineage is None else lineage.root
    return replace(
        message,
        call=replace(message.call, job=_inherit_labels(options, parent)),
        submission=derive_child_submission(parent, message.submission) if message.submission else "",
        lineage=Lineage(parent=parent.id, root=root, depth=get_depth(parent) + 1),
    )


def _detach(message: OutboundCall, options: JobOptions, sender: Request | None) -> OutboundCall:
    """Return a job that is no child. `sender` is the running job from which it inherits, if any."""
    if sender is not None:
        options = _inherit_labels(options, sender)._replace(depth=get_depth(sender) + 1)
    return replace(message, call=replace(message.call, job=options._replace(parent="")))


def _inherit_labels(options: JobOptions, parent: Request) -> JobOptions:
    with as_problem_error(Code.BAD_HEADER, "Meshq-Label, with the parent's labels"):
        return options._replace(labels=inherit_labels(parent.durable_options.labels, options.labels))
