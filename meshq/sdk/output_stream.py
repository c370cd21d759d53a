"""The response that `Job.output` returns."""

from collections.abc import Awaitable, Callable
from typing import Self

from meshq.core.http.messages import HttpResponse
from meshq.core.http.streams import StreamOutcome
from meshq.sdk.streaming import Decoder, StreamedResponse
from meshq.sdk.times import advancing_test_clock


class OutputStream(StreamedResponse):
    """A stream whose reader waits for a job, and so frees its slot if it is a job's or an event's handler.

    Args:
        send: Sends the request.
        on_abandoned: Returns once the reader may continue without the job's outcome.
    """

    def __init__(
        self, send: Callable[[], Awaitable[HttpResponse]], on_abandoned: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(send)
        self._on_abandoned = on_abandoned

    async def __aenter__(self) -> Self:
        with advancing_test_clock(timeout=None):
            return await super().__aenter__()

    async def aclose(self) -> None:
        """Stop reading. A handler that does so before the job has finished waits for its slot."""
        await super().aclose()
        if self._response is not None and self._stream.outcome is not StreamOutcome.COMPLETED:
            await self._on_abandoned()

    async def _read[T](self, decode: Decoder[T]) -> list[T]:
        with advancing_test_clock(timeout=None):
            return await super()._read(decode)
