"""The identities of this instance and of a message's sender."""

from functools import lru_cache
from typing import NamedTuple

from meshq.core.delivery.idempotency import get_sender_scope
from meshq.core.names import OPERATOR_NAME, Version
from meshq.core.protocol.topology import parse_reply_service, requires_authentication


class InstanceIdentity(NamedTuple):
    """The service, version, instance id and workload of this sidecar."""

    service: str
    version: Version
    instance: str
    workload: str = ""

    def __str__(self) -> str:
        return f"{self.service}/{self.version}/{self.instance}"


class SenderIdentity(NamedTuple):
    """The sender of a message, and whether the broker authenticated it."""

    name: str
    verified: bool
    accepts_replies: bool = True
    """Whether replies may be sent to this sender.

    False for an unauthenticated sender after the broker has repeatedly denied permission to reply to such senders.
    """

    @property
    def idempotency_scope(self) -> str:
        return get_sender_scope(self.name, is_verified=self.verified)

    @property
    def verified_name(self) -> str:
        return self.name if self.verified else ""

    def authorize_reply_to(self, reply_to: str) -> str:
        """Return `reply_to` if that address belongs to the sender, otherwise "".

        This prevents a sender from using this service's broker permissions to publish elsewhere.
        """
        return _authorize_reply_to(self, reply_to)


@lru_cache(maxsize=1024)  # each sender uses the same address with every message
def _authorize_reply_to(sender: SenderIdentity, reply_to: str) -> str:
    if not (reply_to and sender.name and sender.accepts_replies):
        return ""
    if parse_reply_service(reply_to) != sender.name:
        return ""
    if not sender.verified and requires_authentication(reply_to):
        return ""
    return reply_to


def identify_sender(
    caller: str, verified_caller: str, broker_user: str, own_service: str, verifies_callers: bool
) -> SenderIdentity:
    """Determine the sender of a message, and whether it is authenticated.

    If this service or an operator republished the message (a retry or a dead-letter replay), the original sender
    recorded in the request is used.

    Args:
        caller: The service that the message claims to be from.
        verified_caller: The message's `Request.verified_caller`, or "".
        broker_user: The broker user that published the message.
        own_service: Name of this service.
        verifies_callers: Whether each service connects as a broker user with the service's name.
    """
    if broker_user and broker_user == caller:
        return SenderIdentity(broker_user, verified=True)
    if verified_caller and verifies_callers and broker_user in (own_service, OPERATOR_NAME):
        return SenderIdentity(verified_caller, verified=True)
    return SenderIdentity(caller, verified=False)
