"""The links that the app opened. The app sends its calls over them, and gets its messages over them instead of over
HTTP.

An app may have several links, for instance one for each worker process. A message goes to the link with the fewest open
requests, among those that passed the last probe. While a link serves, the app's port gets only the requests that no
handler takes, and only if the app says that it has a server there. When the last link ends, the port gets everything
again."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from meshq.core.errors import Code, refuse
from meshq.core.http import Failed, Failure, HttpRequest, HttpResponse, header, problem
from meshq.core.traffic.limits import Unread
from meshq.interfaces import Exchange, HttpClient
from meshq.link import frames
from meshq.link.connection import Done, Link, LinkExchange
from meshq.tasks import nothing
from meshq_sidecar.membership.health import Probed

_UNHANDLED = frames.UNHANDLED[0].lower()
UPGRADE_REQUIRED = 426
NOT_FOUND = 404
PORT_WITHIN = 3.0
"""Seconds after the first link within which the app's port must listen: the link is part of the app's start, and the
port opens after it. If the port stays closed, the app has only its handlers."""
_NO_LINK = Failed(Failure.REFUSED, "the app has no link open, and no port")


class Links:
    """The ports.HttpClient over which the app is reached. `port` is None for an app without one. `on_serving(serves)`
    is called when the first link that serves comes and when the last one goes. `unread` limits the bytes of answers
    that apps have not read yet."""

    def __init__(
        self, port: HttpClient | None, max_body: int, on_serving: Callable[[bool], None], unread: Unread
    ) -> None:
        self._port = port
        self._max_body = max_body
        self._on_serving = on_serving
        self._unread = unread
        self._links: list[Link] = []
        self._serving: list[Link] = []
        self._since = 0.0
        self._listens = False
        """Whether a server was seen at the app's port since the first serving link came."""
        self._unwell: set[Link] = set()
        """Links that failed the last probe. They get messages only if all links failed it."""

    @property
    def serves(self) -> bool:
        return bool(self._serving)

    @property
    def beside_port(self) -> bool:
        """Whether the app's port gets the requests that no handler takes."""
        return self._port is not None and any(each.peer is not None and each.peer.port for each in self._serving)

    def __len__(self) -> int:
        return len(self._links)

    def accept(self, exchange: Exchange, handle: Callable[[LinkExchange], None]) -> None:
        """`GET /v1/link` with `Upgrade: meshq-link/1`. `handle` gets the app's calls over the link. Raises Refused."""
        if not _asks_for_link(exchange.request):
            exchange.respond(_upgrade_required())
            return
        opened = Link(
            handle,
            max_body=self._max_body,
            unread=self._unread,
            on_hello=self._on_hello,
            on_goodbye=self._on_goodbye,
            on_end=self._on_end,
        )
        if not exchange.upgrade(frames.PROTOCOL, opened):
            raise refuse(Code.UNAVAILABLE, "this connection cannot become a link: it has other requests, or is closing")
        self._links.append(opened)

    def _on_hello(self, opened: Link) -> None:
        if opened.peer is not None and opened.peer.serves:
            self._serving.append(opened)
            if len(self._serving) == 1:
                self._since, self._listens = asyncio.get_running_loop().time(), False
                self._on_serving(True)

    def _on_goodbye(self, opened: Link) -> None:
        if opened in self._serving:
            self._serving.remove(opened)
            self._unwell.discard(opened)
            if not self._serving:
                self._on_serving(False)

    def _on_end(self, opened: Link) -> None:
        if opened in self._links:
            self._links.remove(opened)
        self._on_goodbye(opened)

    def request(self, request: HttpRequest, timeout: float, done: Done) -> Callable[[], None]:
        if self._serving:
            first = self._serving[0] if len(self._serving) == 1 else min(self._serving, key=self._reluctance)
            if self._port is not None and self.beside_port:
                return _Either(self._port, self._listens, request, timeout, done).ask(first)
            return first.request(request, timeout, done)
        if self._port is not None:
            return self._port.request(request, timeout, done)
        done(_NO_LINK)
        return nothing

    def _reluctance(self, opened: Link) -> tuple[bool, int]:
        return opened in self._unwell, opened.busy

    async def look(
        self, timeout: float, probe_port: Callable[[], Awaitable[Probed]] | None, *, expected: bool
    ) -> Probed:
        """Probe the app over its links and at its port. `probe_port` is None for an app without a port. `expected` is
        as in `judge`."""
        if probe_port is not None and not self.serves:
            return await probe_port()
        found = await self.probe(timeout)
        if found.fault or probe_port is None or not self.beside_port:
            return found
        at_port = self.judge(await probe_port(), expected=expected)
        return at_port._replace(wants_less=at_port.wants_less or found.wants_less)

    async def probe(self, timeout: float) -> Probed:
        """Ping all serving links. The app is well if any link says so, and gets less work if any link asks for less."""
        asked = list(self._serving)
        if not asked:
            return Probed("the app has no link open")
        found = await asyncio.gather(*(each.ping(timeout) for each in asked))
        answers = zip(asked, found, strict=True)
        self._unwell = {each for each, said in answers if (said is None or said.fault) and each in self._serving}
        said = [each for each in found if each is not None]
        if not said:
            return Probed(f"the app did not answer over its link within {timeout:g} s")
        fault = "" if any(not each.fault for each in said) else said[0].fault
        return Probed(fault, any(each.less for each in said))

    def judge(self, at_port: Probed, *, expected: bool) -> Probed:
        """The health of an app that is well over its links and is `beside_port`. `expected` means that a server is
        known to be at the port, whatever the probe says."""
        self._listens = self._listens or expected or not at_port.fault
        waited = asyncio.get_running_loop().time() - self._since
        return at_port if self._listens or waited < PORT_WITHIN else Probed()

    async def close(self) -> None:
        for each in list(self._links):
            each.abort()
        if self._port is not None:
            await self._port.close()


class _Either:
    """One request to an app that has handlers on a link and a server at its port. `listens`: the server is known to be
    there."""

    def __init__(self, port: HttpClient, listens: bool, request: HttpRequest, timeout: float, done: Done) -> None:
        self._port = port
        self._listens = listens
        self._request = request
        self._until = asyncio.get_running_loop().time() + timeout
        self._done = done
        self._cancel: Callable[[], None] | None = None

    def ask(self, first: Link) -> Callable[[], None]:
        cancel = first.request(self._request, self._until - asyncio.get_running_loop().time(), self._on_link)
        self._cancel = self._cancel or cancel  # the request may be at the port already
        return self._give_up

    def _give_up(self) -> None:
        if self._cancel is not None:
            self._cancel()

    def _on_link(self, outcome: HttpResponse | Failed) -> None:
        if isinstance(outcome, Failed) or header(outcome.headers, _UNHANDLED) is None:
            self._done(outcome)
            return
        left = self._until - asyncio.get_running_loop().time()
        self._cancel = self._port.request(self._request, left, partial(self._on_port, outcome))

    def _on_port(self, before: HttpResponse, outcome: HttpResponse | Failed) -> None:
        """The link's answer stands if nobody listens at the port, or if it is a document of the SDK for which the port
        answers 404."""
        if isinstance(outcome, Failed):
            nobody = outcome.failure is Failure.REFUSED and not self._listens
        else:
            nobody = outcome.status == NOT_FOUND and before.status < NOT_FOUND
        self._done(before if nobody else outcome)


def _asks_for_link(request: HttpRequest) -> bool:
    wanted = header(request.headers, b"upgrade") or b""
    connection = header(request.headers, b"connection") or b""
    tokens = {each.strip().lower() for each in connection.split(b",")}
    return wanted.strip().lower() == frames.PROTOCOL.encode() and b"upgrade" in tokens


def _upgrade_required() -> HttpResponse:
    detail = f"an app opens its link here: send Connection: Upgrade and Upgrade: {frames.PROTOCOL}"
    response = problem(UPGRADE_REQUIRED, "Upgrade Required", detail)
    response.headers.append((b"Upgrade", frames.PROTOCOL.encode()))
    return response
