"""Consumes the queue in which the results of this service's jobs arrive if they have a callback."""

import asyncio

from meshq.core.jobs.results import Result
from meshq.core.protocol.topology import DEAD_LETTER_EXCHANGE, callbacks_queue
from meshq.interfaces import Delivery
from meshq.runtime.key_locks import KeyLocks
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.consumers.queue_consumer import ConsumerDependencies
from meshq_sidecar.inbound.consumers.shared_consumer import SharedConsumer
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle, get_fingerprint
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.intake.decoder import DecodedRequest
from meshq_sidecar.inbound.jobs.callbacks import CallbackBuilder
from meshq_sidecar.inbound.jobs.dead_letter_outcomes import DeadLetterOutcomes


class ResultConsumer(SharedConsumer):
    """The consumer of a results queue. It also receives dead letters' copies and replayed callbacks."""

    def __init__(
        self,
        dependencies: ConsumerDependencies,
        source: QueueSource,
        *,
        service: str,
        callbacks: CallbackBuilder,
        dead_letters: DeadLetterOutcomes,
    ) -> None:
        super().__init__(dependencies, source)
        self._callbacks = callbacks
        self._dead_letters = dead_letters
        self._service = service
        self._fingerprint_locks = KeyLocks()
        self._result_tasks = BackgroundTasks()

    @property
    def is_idle(self) -> bool:
        return super().is_idle and self._result_tasks.is_idle

    async def wait_until_idle(self) -> None:
        await self._result_tasks.join()
        await super().wait_until_idle()

    async def _close_background_tasks(self) -> None:
        await super()._close_background_tasks()
        await self._result_tasks.close()

    def _receive(self, delivery: Delivery, *, can_accept: bool) -> None:
        if _is_dead_letter_copy(delivery):
            if can_accept:
                self._result_tasks.start(self._dead_letters.report_dead_letter(delivery), "update job records")
            else:
                delivery.requeue()
            return
        match self._decoder.decode_or_settle(self.source, delivery, can_accept):
            case DecodedRequest() as request:
                self._receive_request(delivery, request, can_accept=can_accept)
            case None:
                pass
            case result if can_accept:
                self._result_tasks.start(self._receive_result(delivery, result), "publish a callback")
            case _:
                delivery.requeue()

    async def _receive_result(self, delivery: Delivery, result: Result) -> None:
        """Replace a result with its callback."""
        attempt_key = result.id, 0, 0, 0  # a result has neither attempts nor replays
        fingerprint = get_fingerprint(self.source.queue, delivery, attempt_key)
        is_unique = not result.failure_reason  # a replayed job may fail again in the same way
        handle = DeliveryHandle(delivery, attempt_key, fingerprint, is_unique, self._settled)
        try:
            async with self._fingerprint_locks.hold(fingerprint):  # a copy waits for the original's outcome
                if handle.ack_if_settled():
                    self._metrics.count("copy_dropped")
                else:
                    await self._publish_callback(delivery, handle, result)
        except asyncio.CancelledError:
            delivery.requeue()
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._settlement.dead_letter_undecodable(delivery, self.source, error)

    async def _publish_callback(self, delivery: Delivery, handle: DeliveryHandle, result: Result) -> None:
        callback = await self._callbacks.build(result, delivery.user_id)
        if callback is not None:
            if not delivery.can_settle:  # it is left to the redelivery, which may go to another instance
                return
            callback_handle = DeliveryHandle(delivery, callback.attempt_key)
            message = self._decoder.build_message(self.source, callback_handle, callback, selector=None)
            await self._settlement.republish(message, callback, queue=callbacks_queue(self._service))
        handle.ack()


def _is_dead_letter_copy(delivery: Delivery) -> bool:
    """Return whether the delivery announces a dead-lettered job whose failure is not recorded yet (see `jobs.dead_letter_outcomes`)."""
    exchange, _ = delivery.published_to
    return exchange == DEAD_LETTER_EXCHANGE
