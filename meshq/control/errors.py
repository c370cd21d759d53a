"""The control API's errors besides core.errors.Refused. api/application.py turns them into responses."""

from meshq.interfaces import BrokerState


class NotThere(Exception):
    """404: the requested object does not exist. The message names it, and those that do exist."""


class InTheWay(Exception):
    """409: the present state forbids the request. The message says what to do."""


class Unreachable(Exception):
    """503: a server that the request needs does not answer. The message says which one, and what to do."""


def not_ready(broker: BrokerState) -> Unreachable:
    return Unreachable(broker.fault or "the connection to the broker is not ready: try again in a moment")
