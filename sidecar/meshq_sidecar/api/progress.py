"""`PUT /v1/messages/<id>/progress`: the app reports the progress of the job that it is processing."""

import json
from dataclasses import dataclass

from meshq.core.errors import Code, problem_error
from meshq.core.http import HttpResponse, SplitHeaders, method_not_allowed_response, not_found_response
from meshq.core.jobs import Progress, parse_progress
from meshq.interfaces import HttpExchange
from meshq_sidecar.inbound.receiver import Receiver

MESSAGES_PATH_PREFIX = b"/v1/messages/"
MAX_BODY_BYTES = 64 * 1024


@dataclass
class ProgressApi:
    """Handles progress reports.

    A report about an event or a request-reply call is not recorded, and only restarts the default timeout.
    """

    receiver: Receiver

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        """Handle a request under `/v1/messages/`.

        Raises:
            ProblemError: The body is invalid.
        """
        path, _, _ = target.partition(b"?")
        message_id, _, resource = path.removeprefix(MESSAGES_PATH_PREFIX).decode("latin-1").partition("/")
        if resource != "progress":
            exchange.respond(not_found_response("use PUT /v1/messages/<Meshq-Message-Id>/progress"))
        elif exchange.request.method != b"PUT":
            exchange.respond(method_not_allowed_response(b"PUT", "use PUT to report progress"))
        else:
            progress = _parse_body(exchange.request.body or b"")
            exchange.respond(self._record(message_id, progress))

    def _record(self, message_id: str, progress: Progress) -> HttpResponse:
        if not self.receiver.awaits_response(message_id):
            return not_found_response(
                f"the app is not processing the message {message_id[:64]!r}: the attempt has ended, timed out or was "
                "cancelled, or this is not its Meshq-Message-Id"
            )
        self.receiver.on_progress(message_id, progress)
        return HttpResponse(204, headers=[])


def _parse_body(body: bytes) -> Progress:
    try:
        if len(body) > MAX_BODY_BYTES:
            raise ValueError(f"the body exceeds {MAX_BODY_BYTES} bytes")
        return parse_progress(json.loads(body))
    except (ValueError, RecursionError) as error:
        example = '{"percent": 40, "message": "page 8 of 20"}'
        raise problem_error(
            Code.BAD_REQUEST, f"invalid progress report: {error}; send JSON such as {example}"
        ) from None
