"""One request on an HTTP/1 server connection, and the slot for its response."""

from typing import TYPE_CHECKING

from meshq.core.errors import Problem
from meshq.core.http.messages import SAFE_METHODS, BaseHttpExchange, HttpRequest, HttpResponse
from meshq.core.traffic.memory_budget import SMALL_BODY_BYTES, MemoryReservation
from meshq.http.http1.response import encode_switching_protocols
from meshq.interfaces import UpgradedConnection
from meshq.runtime.tasks import call_logging_errors

if TYPE_CHECKING:
    from meshq.http.http1.connection import Http1Connection


class Http1Exchange(BaseHttpExchange["Http1Connection"]):
    """Implementation of `interfaces.HttpExchange` for an HTTP/1 request."""

    __slots__ = ("body_reservation", "keep_alive", "minor_version", "response", "response_reservation")

    def __init__(self, connection: Http1Connection, request: HttpRequest, minor_version: int, keep_alive: bool) -> None:
        self.request = request
        self.lateness = 0.0
        self.minor_version = minor_version  # HTTP/1.<minor>
        self.keep_alive = keep_alive
        self.response: HttpResponse | None = None
        self.body_reservation: MemoryReservation | None = None
        self.response_reservation: MemoryReservation | None = None
        self._connection = connection
        self._disconnect_callback = None

    @property
    def has_safe_method(self) -> bool:
        return self.request.method.decode() in SAFE_METHODS

    def disable_keep_alive(self) -> None:
        self.keep_alive = False

    def respond(self, response: HttpResponse) -> None:
        connection = self._connection
        if connection is not None:
            self._connection = None
            self._disconnect_callback = None
            is_blocked = connection.is_response_blocked(self)
            # Count even small responses while blocked, because one client can accumulate many of them.
            if len(response.body) >= SMALL_BODY_BYTES or (is_blocked and response.body):
                self.response_reservation = connection.reserve_response(len(response.body))
            if is_blocked:
                self.release_request()
                self.body_reservation = None
            self.response = response
            connection.advance_state_machine()
        elif response.stream is not None:
            response.stream.cancel()

    def fail(self, problem: Problem) -> None:
        """Respond in the handler's place, unless it already has, and tell it that the client is gone."""
        disconnect_callback = self._disconnect_callback
        self.respond(problem.as_response())
        if disconnect_callback is not None:
            call_logging_errors(disconnect_callback)

    def upgrade(self, protocol: str, upgraded: UpgradedConnection) -> bool:
        # HTTP/1.0 has no upgrades (RFC 9110 section 7.8).
        connection = self._connection
        if not self.keep_alive or self.minor_version == 0 or connection is None or not connection.can_upgrade(self):
            return False
        self._connection = None
        self._disconnect_callback = None
        connection.switch_protocol(encode_switching_protocols(protocol), upgraded)
        return True
