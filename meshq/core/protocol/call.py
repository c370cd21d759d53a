"""Converts between HTTP and calls: an app's request becomes a Call (the called service, the content that crosses the
mesh, the timeout), and the mesh's answer becomes a response. The sidecar's entry points differ only in where the
address and the target come from.

The `Meshq-*` fields are a caller's instructions to its own sidecar. Each parser takes the `control` of
meshq.core.http.Carried, and raises Refused with `bad-header`, which names the field.

The Prefer field (RFC 7240) is read for `respond-async` and `wait`. Unknown or malformed preferences are ignored, and
the first of two duplicates counts. The field itself is end-to-end and crosses the mesh unchanged."""

import re
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from meshq.core.errors import Code, refuse, refusing
from meshq.core.http import (
    MAX_METHOD,
    Carried,
    Headers,
    HttpRequest,
    HttpResponse,
    carry,
    carry_response,
    is_host,
    is_path,
)
from meshq.core.names import BadName
from meshq.core.protocol.message import MAX_KEY, Fault, Response
from meshq.core.selectors import Address, Selector, parse_address, parse_selector
from meshq.core.units import parse_duration_ms

PATH_PREFIX = b"/v1/call/"


class Durable(NamedTuple):
    """The options of a durable call."""

    delay: int = 0
    """Seconds before the delivery."""
    callback: bytes = b""
    """The path of the caller's app that gets the result."""
    wait: int = 0
    """Seconds for which the caller waits for the answer anyway."""


class Call(NamedTuple):
    address: Address
    method: str
    target: bytes
    headers: Headers
    """End-to-end headers."""
    body: bytes | None
    timeout_ms: int | None
    """None: the caller set no timeout."""
    deadline_ms: int | None
    """The caller's own deadline, mesh time."""
    route: str = ""
    """How the call reached the sidecar, for metrics."""
    key: str = ""
    priority: int | None = None
    """As in AMQP; None: the broker's default, the same as `normal`."""
    durable: Durable | None = None
    """None: the caller waits for the answer."""
    prefix: bytes = b""
    """`/v1/call/<address>` as the caller wrote it, if it called by path."""
    passed_on: bool = False
    """The caller did not choose the idempotency key, but received it with another request."""
    key_generated: bool = False
    """The caller's SDK generated the idempotency key."""


def without_content(call: Call) -> Call:
    """The call without its fields and body, which its message now holds."""
    return Call(
        call.address, call.method, call.target, _NO_FIELDS, None, None, None, call.route, call.key, call.priority,
        call.durable,
    )  # fmt: skip


_NO_FIELDS: Headers = []


def as_response(message: Response | Fault, method: str) -> HttpResponse:
    """`method` is the method of the request on the wire."""
    if isinstance(message, Fault):
        response = message.as_problem().as_response()
    else:
        # The other sidecar filtered the fields too, but no peer may forge mesh fields or frame our response.
        headers = carry_response(message.headers, keep_length=method == "HEAD" or message.status == 304)
        response = HttpResponse(message.status, headers, message.body)
        response.headers.append((b"Meshq-Attempt", b"%d" % message.attempt))
    if message.served_by:
        response.headers.append((b"Meshq-Served-By", message.served_by.encode()))
    return response


class PathAddress(NamedTuple):
    address: Address
    target: bytes
    prefix: bytes


def split_path(target: bytes) -> PathAddress:
    """`/v1/call/<address>/<path>?<query>` -> the address, the unchanged path for the app, and the prefix before that
    path. Raises Refused."""
    rest = target[len(PATH_PREFIX) :]
    segment = rest.partition(b"?")[0].partition(b"/")[0]
    path = rest[len(segment) :]
    return PathAddress(_address_in(segment), path if path.startswith(b"/") else b"/" + path, PATH_PREFIX + segment)


@lru_cache(maxsize=4096)  # an app calls the same few again and again
def _address_in(segment: bytes) -> Address:
    try:
        text = unquote_to_bytes(segment).decode("ascii")
    except UnicodeDecodeError:
        raise refuse(
            Code.BAD_ADDRESS, "the address in the path is not ASCII: write <service> or <service>@<selector>"
        ) from None
    return address_of(text)


def address_of(text: str) -> Address:
    """Raises Refused with `bad-address`."""
    with refusing(Code.BAD_ADDRESS):
        return parse_address(text)


def read_call(
    request: HttpRequest,
    address: Address,
    target: bytes,
    prefix: bytes = b"",
    carried: Carried | None = None,
    route: str = "",
    *,
    plain: bool = False,
) -> Call:
    """`prefix` is `PathAddress.prefix`. `carried` is the result of `carry`, if that has run already. `plain`: the
    caller is unaware of the mesh, so its `Prefer` is meant for the app. Raises Refused."""
    if len(request.method) > MAX_METHOD:
        raise refuse(Code.BAD_REQUEST, f"the method is longer than {MAX_METHOD} characters")
    headers, control, noted = carried or carry(request.headers)
    if (host := control.get(b"meshq-host")) is not None:
        if not is_host(host):
            raise refuse(Code.BAD_HEADER, f"Meshq-Host: {_text(host)!r} is not a host name with an optional port")
        headers = [(b"Host", host), *(field for field in headers if field[0].lower() != b"host")]
    elif b"host" not in noted:  # HTTP/1.0, or the SDK's link
        headers = [(b"Host", b"localhost"), *headers]
    selector, timeout_ms, deadline_ms, key, priority = _controlled(control) if control else (None, None, None, "", None)
    return Call(
        address if selector is None else Address(address.service, selector),
        request.method.decode("ascii"),
        target,
        headers,
        request.body,
        timeout_ms,
        deadline_ms,
        route,
        key,
        priority,
        _durable([] if plain else headers, control) if control or b"prefer" in noted else None,
        prefix,
        key_generated=read_key_generated(control),
    )


def _controlled(control: dict[bytes, bytes]) -> tuple[Selector | None, int | None, int | None, str, int | None]:
    timeout_ms, deadline_ms = read_timeout(control), read_deadline(control)
    return read_selector(control), timeout_ms, deadline_ms, read_key(control), read_priority(control)


def _durable(headers: Headers, control: dict[bytes, bytes]) -> Durable | None:
    prefer = read_async(control) or parse_prefer(
        b",".join([value for name, value in headers if name.lower() == b"prefer"])
    )
    if prefer.respond_async:
        return Durable(read_delay(control), read_callback(control), prefer.wait or 0)
    for name in (b"meshq-delay", b"meshq-callback"):
        if name in control:
            shown = name.decode().title()
            raise refuse(Code.BAD_HEADER, f"{shown} needs Meshq-Async: 1: a waited call gets its answer at once")
    return None


MAX_WAIT = 24 * 3600
"""Seconds. A longer `wait` is cut to this."""

_PREFERENCE = re.compile(rb'(?:[^",]|"(?:[^"\\]|\\.)*"?)+', re.DOTALL)
"""Matches up to the next comma outside quotes."""
_HEAD = re.compile(rb"""[ \t]*([!#$%&'*+.^_`|~0-9A-Za-z-]+)[ \t]*(?:=[ \t]*("?)([^";]*)\2)?[ \t]*(?:;|$)""")
"""Matches the name and the value. Parameters follow a semicolon."""


class Prefer(NamedTuple):
    respond_async: bool = False
    wait: int | None = None
    """Seconds, at most MAX_WAIT."""


@lru_cache(maxsize=256)  # an app sends the same few
def parse_prefer(value: bytes) -> Prefer:
    """`respond-async, wait=10` -> Prefer(True, 10). Join several fields with commas first."""
    said: dict[bytes, bytes] = {}
    for preference in _PREFERENCE.findall(value):
        if found := _HEAD.match(preference):
            said.setdefault(found[1].lower(), (found[3] or b"").strip())
    wait = said.get(b"wait", b"")
    return Prefer(b"respond-async" in said, min(int(wait[:9]), MAX_WAIT) if wait.isdigit() else None)


DEFAULT_TIMEOUT_MS = 30_000
"""Used if neither the caller nor the route policy sets a timeout."""
MAX_TIMEOUT_MS = 24 * 3_600_000
MAX_CALLBACK = 2000
MAX_DELAY = 12 * 86_400
"""Seconds."""
PRIORITIES = {b"low": 1, b"normal": 4, b"high": 8}
"""RabbitMQ's quorum queues treat a message without a priority as a 4. From 4.3 on the number decides strictly;
before, 5 and more is preferred two to one."""

Control = dict[bytes, bytes]


def read_selector(control: Control) -> Selector | None:
    value = control.get(b"meshq-version")
    if value is None:
        return None
    try:
        return parse_selector(_text(value))
    except BadName as error:
        raise refuse(Code.BAD_HEADER, f"Meshq-Version: {error}") from error


def read_async(control: Control) -> Prefer | None:
    """`1` or `wait=<seconds>`: like `Prefer: respond-async`, but hidden from the app."""
    value = control.get(b"meshq-async")
    if value is None:
        return None
    wait = parse_prefer(value).wait
    if value != b"1" and wait is None:
        raise refuse(Code.BAD_HEADER, f"Meshq-Async: {_text(value)!r} is neither 1 nor wait=<seconds>")
    return Prefer(True, wait)


def read_timeout(control: Control) -> int | None:
    """Milliseconds that the caller waits."""
    value = control.get(b"meshq-timeout")
    if value is None:
        return None
    timeout_ms = _duration_ms("Meshq-Timeout", value)
    if not 0 < timeout_ms <= MAX_TIMEOUT_MS:
        raise refuse(Code.BAD_HEADER, f"Meshq-Timeout: {_text(value)} is not between 1ms and 24h")
    return timeout_ms


def read_deadline(control: Control) -> int | None:
    """Mesh time, Unix milliseconds."""
    value = control.get(b"meshq-deadline")
    if value is None:
        return None
    if not value.isdigit() or len(value) > 15:
        raise refuse(Code.BAD_HEADER, f"Meshq-Deadline: {_text(value)!r} is not a time in Unix milliseconds")
    return int(value)


def read_key(control: Control) -> str:
    """The ordering key, "" where there is none."""
    value = control.get(b"meshq-key")
    if value is None:
        return ""
    try:
        key = value.decode()
    except UnicodeDecodeError:
        key = ""
    if not 0 < len(key) <= MAX_KEY or not key.isprintable():
        raise refuse(Code.BAD_HEADER, f"Meshq-Key: an ordering key is 1 to {MAX_KEY} printable characters (UTF-8)")
    return key


def read_key_generated(control: Control) -> bool:
    value = control.get(b"meshq-idempotency-generated")
    if value not in (None, b"1"):
        raise refuse(Code.BAD_HEADER, "Meshq-Idempotency-Generated: send 1, or omit the header")
    return value is not None


def read_delay(control: Control) -> int:
    """Whole seconds, rounded up."""
    value = control.get(b"meshq-delay")
    if value is None:
        return 0
    delay_ms = _duration_ms("Meshq-Delay", value)
    if delay_ms > MAX_DELAY * 1000:
        raise refuse(Code.BAD_HEADER, f"Meshq-Delay: {_text(value)} is longer than 12 days")
    return -(-delay_ms // 1000)


def read_priority(control: Control) -> int | None:
    value = control.get(b"meshq-priority")
    if value is None:
        return None
    if value not in PRIORITIES:
        raise refuse(Code.BAD_HEADER, f"Meshq-Priority: {_text(value)!r} is not low, normal or high")
    return PRIORITIES[value]


def read_callback(control: Control) -> bytes:
    """A path of the caller's app, or b""."""
    path = control.get(b"meshq-callback")
    if path is None:
        return b""
    if not is_path(path) or len(path) > MAX_CALLBACK:
        raise refuse(
            Code.BAD_HEADER,
            f"Meshq-Callback: {_text(path)!r} is not a path of this app: it begins with / and is at most {MAX_CALLBACK} "
            "visible ASCII characters, none of them #",
        )
    return path


def _duration_ms(name: str, value: bytes) -> int:
    try:
        return parse_duration_ms(_text(value))
    except ValueError as error:
        raise refuse(Code.BAD_HEADER, f"{name}: {error}") from error


def _text(value: bytes) -> str:
    return value[:100].decode("ascii", "replace")
