"""Decodes a delivered dead letter."""

from meshq.core.protocol.dead_letters import DeadLetterEntry, parse_dead_letter
from meshq.core.protocol.message_codec import CONTENT_TYPE, DecodeError
from meshq.interfaces import Delivery


def decode_delivery(delivery: Delivery) -> DeadLetterEntry:
    try:
        headers = delivery.properties().get("headers")
    except DecodeError:  # parsing the body reports the message as undecodable
        headers = None
    dead_letter = parse_dead_letter(
        delivery.body,
        delivery.queue,
        delivery.content_type,
        delivery.message_id,
        delivery.user_id,
        delivery.reply_to,
        headers if isinstance(headers, dict) else {},
    )
    is_native = delivery.content_type != CONTENT_TYPE
    return dead_letter._replace(encoded_properties=delivery.encoded_properties) if is_native else dead_letter
