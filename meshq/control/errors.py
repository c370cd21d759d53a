"""The control API's exceptions, in addition to `ProblemError`. api/application.py maps them to responses."""

from meshq.interfaces import BrokerState


class NotFoundError(Exception):
    """The requested object does not exist (404). The message names it and lists the objects that do exist."""


class ConflictError(Exception):
    """The current state of the mesh prevents the request (409). The message gives the remedy."""


class ReplicasNotReadyError(Exception):
    """A version lacks the replicas for the traffic that the request would move to it (409, retryable)."""


class PreconditionFailedError(Exception):
    """The object has changed since the client read it (412)."""


class UnavailableError(Exception):
    """A server that the request needs is unavailable (503). The message names the server and gives the remedy."""


def broker_not_ready_error(broker: BrokerState) -> UnavailableError:
    return UnavailableError(broker.error or "the connection to the broker is not ready: try again in a moment")
