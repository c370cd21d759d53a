"""The layer that confines captured calls to the ports that a Service exposes.

A captured call was redirected from a Kubernetes Service, and names the pod's port for which it is meant. The caller
supplies that port, so without this check it could reach ports that the pod does not expose.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from meshq.core.errors import Code, problem_error
from meshq.core.http.messages import FailureKind, RequestFailure
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve

PORT_PROPAGATION_SECONDS = 1.0
"""How much later than the caller this sidecar may learn that a Service exposes a new port."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PortCheck:
    """The layer `check_port`."""

    is_port_exposed: Callable[[str], bool]
    has_app_died: Callable[[], Awaitable[bool]]

    def check_port(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        is_captured = message.request.call.target_port != ""
        return self._deliver(inner, message) if is_captured else inner(message)

    async def _deliver(self, inner: Serve, message: Message) -> Attempt:
        """Deliver a call to an exposed port. If a healthy app refuses the connection twice, fail the call.

        A refusal normally returns the call to its caller to be resent, which cannot help if the port never opens.
        """
        port = message.request.call.target_port
        assert message.call is not None
        if not self.is_port_exposed(port):
            await asyncio.sleep(PORT_PROPAGATION_SECONDS)
            if not self.is_port_exposed(port):
                raise problem_error(Code.MISDIRECTED, f"no captured Service leads to port {port} of this pod")
            if message.call.is_interrupted:
                return Attempt(message.request, message.call.early_decision)
        attempt = await inner(message)
        if not _is_refused(attempt):
            return attempt
        if await self.has_app_died() or message.call.is_interrupted:
            return attempt
        attempt = await inner(message)  # the app may have restarted just before `has_app_died` probed it
        if _is_refused(attempt):
            raise problem_error(Code.BAD_GATEWAY, f"the app is healthy, but refuses connections to port {port}")
        return attempt


def _is_refused(attempt: Attempt) -> bool:
    return isinstance(attempt.outcome, RequestFailure) and attempt.outcome.kind is FailureKind.CONNECTION_REFUSED
