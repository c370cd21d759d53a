"""Messages as they pass: `GET /v1/tap?tap=<name>`, for `meshq tap`.

Each answer has what the sidecars saw since the last request with that name, which the client chooses. The rest of the
query says which messages are wanted (core/diagnostics/tap.py): `of=orders@2`, `of=payments.settled`, `status=5xx`, `slow=500ms`,
`failed=true`, `payload=true`. Messages are in the order in which they ended, within an answer and across answers. A tap
that is no longer polled ends by itself.
"""

import hmac
import secrets
from collections.abc import Iterable, Mapping, Sequence
from types import NoneType
from typing import Any
from urllib.parse import urlencode

from meshq.control.registry_cache import CurrentPicture
from meshq.control.sidecar_client import AskHost, ask_all, has_fields, name_of, reachable
from meshq.core.diagnostics.tap import MOST, permit, read_wanted
from meshq.core.errors import Code, refuse, refusing
from meshq.core.http import Headers
from meshq.core.protocol.message import is_id
from meshq.core.registry.instances import Instance
from meshq.core.registry.views import timestamp
from meshq.interfaces import Announced, Clock

MOST_ASKED = 100
"""The most instances that are asked. In a larger mesh they are a sample."""
PERMIT_MS = 120_000

_MAYBE = (str, NoneType)
_FIELDS: dict[str, tuple[type, ...]] = {
    "id": (str,),
    "at": (int,),
    "from": _MAYBE,
    "to": _MAYBE,
    "event": _MAYBE,
    "request": _MAYBE,
    "code": (int, str, NoneType),
    "seconds": (int, float),
    "attempt": (int, NoneType),
    "then": _MAYBE,
    "waitedSeconds": (int, float, NoneType),
    "payload": (dict, NoneType),
}


class Taps:
    """Each service gets its own token, because a shared one would let it read other services' messages."""

    def __init__(self, ask: AskHost, pictures: CurrentPicture, clock: Clock) -> None:
        self._ask = ask
        self._pictures = pictures
        self._clock = clock
        self._secret = secrets.token_bytes(32)
        self._permitted: dict[str, int] = {}
        """Service -> until when its sidecars accept the token, mesh time."""

    async def next(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Raises Refused, Unreachable, RegistryAway."""
        if not is_id(query["tap"]):
            raise refuse(Code.BAD_REQUEST, "tap: give this tap a name of your own, of letters and digits")
        with refusing(Code.BAD_REQUEST):
            wanted = read_wanted(query)
        there = reachable(await self._pictures.now())
        # The tapped service's instances come first; the id keeps the sample of the others stable.
        there.sort(key=lambda instance: (instance.service != wanted.name, instance.id))
        asked = there[:MOST_ASKED]
        await self._permit({instance.service for instance in asked})
        answers = await ask_all(self._ask, asked, f"/tap?{urlencode(query)}", self._token_field)
        messages, left_out, silent = [], 0, []
        for instance in asked:
            found = answers.get(name_of(instance), {})
            if _is_answer(found):
                messages += _told_by(instance, found["messages"])
                left_out += found["leftOut"]
            else:
                silent.append(name_of(instance))
        messages.sort(key=lambda message: message["at"] + 1000 * message["seconds"])
        return {
            "messages": [{**message, "at": timestamp(message["at"])} for message in messages],
            "leftOut": left_out,
            "instances": len(asked) - len(silent),
            "silent": sorted(silent),
            "notAsked": len(there) - len(asked),
        }

    async def _permit(self, services: Iterable[str]) -> None:
        now = self._clock.mesh_ms()
        due = sorted(name for name in services if self._permitted.get(name, 0) < now + PERMIT_MS // 2)
        if due:
            until = now + PERMIT_MS
            permits = [permit(name, self._token(name), until) for name in due]
            await self._pictures.registry.announce(Announced.PERMITS, permits)
            self._permitted |= dict.fromkeys(due, until)

    def _token(self, service: str) -> str:
        return hmac.new(self._secret, service.encode(), "sha256").hexdigest()

    def _token_field(self, instance: Instance) -> Headers:
        return [(b"Meshq-Token", self._token(instance.service).encode())]


def _is_answer(found: Any) -> bool:
    return has_fields(found, {"messages": (list,), "leftOut": (int,)}) and len(found["messages"]) <= MOST


def _is_payload(found: Any) -> bool:
    return found is None or (
        has_fields(found, {"query": _MAYBE, "request": (dict,), "answer": (dict, NoneType)})
        and all(part is None or _is_part(part) for part in (found["request"], found["answer"]))
    )


def _is_part(found: Mapping[str, Any]) -> bool:
    return has_fields(found, {"headers": (list,), "body": _MAYBE, "size": (int,)}) and all(
        isinstance(field, list) and [type(text) for text in field] == [str, str] for field in found["headers"]
    )


def _told_by(instance: Instance, messages: Sequence[Any]) -> list[dict[str, Any]]:
    return [
        {**{name: each[name] for name in _FIELDS}, "from": each["from"] or instance.service, "by": name_of(instance)}
        for each in messages
        if has_fields(each, _FIELDS) and _is_payload(each["payload"])
    ]
