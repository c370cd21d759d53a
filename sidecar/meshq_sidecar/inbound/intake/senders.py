"""Checks who has sent a delivery, and whether this instance may reply."""

from dataclasses import dataclass

from meshq.core.protocol.topology import REPLIES_EXCHANGE, parse_reply_service
from meshq.interfaces import Delivery
from meshq.messaging.denial_cache import UNVERIFIED_CALLER_KEY, DenialCache
from meshq_sidecar.inbound.delivery.identity import SenderIdentity, identify_sender
from meshq_sidecar.inbound.routing.policy import InboundPolicy


@dataclass(frozen=True, slots=True, kw_only=True)
class SenderCheck:
    """Identifies the senders of the messages to `service`."""

    service: str
    verifies_callers: bool
    """Whether each service has a broker user with its own name, so that the broker authenticates senders."""
    denials: DenialCache
    policy: InboundPolicy

    def identify(self, delivery: Delivery, caller: str, verified_caller: str = "") -> SenderIdentity:
        """Check the names that a delivery gives for its sender (see `identity.identify_sender`)."""
        sender = identify_sender(caller, verified_caller, delivery.user_id, self.service, self.verifies_callers)
        # While the broker is known to deny replies to unauthenticated senders, do not attempt any more of them.
        is_unauthenticated = self.verifies_callers and not sender.verified
        if is_unauthenticated and self.denials.find(REPLIES_EXCHANGE, UNVERIFIED_CALLER_KEY):
            return sender._replace(accepts_replies=False)
        return sender

    def accepts_caller(self, delivery: Delivery) -> bool:
        """Return whether the owner of a delivery's reply address has sent it, may call, and can be sent replies."""
        sender = self.identify(delivery, caller=parse_reply_service(delivery.reply_to))
        if not sender.authorize_reply_to(delivery.reply_to) or self.policy.check_caller(sender):
            return False
        return self.denials.find(REPLIES_EXCHANGE, delivery.reply_to) is None
