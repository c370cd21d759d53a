"""Builds the message that starts a job's callback."""

from meshq.core.jobs.results import Result
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import REPLIES_EXCHANGE
from meshq.interfaces import Publication


def build_result_publication(routing_key: str, result: Result) -> Publication:
    """Return the message that takes a result with a callback to its caller's results queue."""
    body = encode(result)
    return Publication(
        exchange=REPLIES_EXCHANGE, routing_key=routing_key, body=body, message_id=result.id, kind="result"
    )
