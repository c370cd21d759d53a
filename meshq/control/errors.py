"""The control API's errors besides core.errors.ProblemError. api/application.py turns them into responses."""

from meshq.interfaces import BrokerState


class NotFoundError(Exception):
    """404: the requested object does not exist. The message names it, and those that do exist."""


class ConflictError(Exception):
    """409: the present state forbids the request. The message says what to do."""


class UnavailableError(Exception):
    """503: a server that the request needs does not answer. The message says which one, and what to do."""


def broker_not_ready_error(broker: BrokerState) -> UnavailableError:
    return UnavailableError(broker.error or "the connection to the broker is not ready: try again in a moment")
