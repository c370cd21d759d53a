"""Access control for rules: by address, key, token and rate. Each refusal names the rule behind it."""

import re
from base64 import b64decode
from binascii import Error as NotBase64
from collections.abc import Callable, Mapping
from functools import partial
from hashlib import sha256
from hmac import compare_digest
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshq.core.errors import Code, Problem
from meshq.core.http import Headers, HttpResponse, controls, header, problem
from meshq.core.ip import client_of
from meshq.gateway.config import AccessRules
from meshq.gateway.forwarded_headers import within
from meshq.gateway.rate_limit import ClientRate, SharedRates

if TYPE_CHECKING:
    from meshq.gateway.jwt_auth import IssuerKeys

_SHOWN = frozenset({b"authorization", b"x-api-key"})
_LINE = re.compile(r"([A-Za-z0-9._@-]{1,100}):[ \t]*(\S+)", re.ASCII)
_DIGEST = re.compile(r"sha256:([0-9a-f]{64})")


class Clients:
    """Identifies clients by key, presented as a Basic password, as a bearer token, or in `X-API-Key`."""

    def __init__(self, keys: Mapping[str, bytes]) -> None:
        """`keys`: name -> SHA-256 of the key."""
        self._keys = keys
        self._names = {key: name for name, key in keys.items()}

    def name(self, headers: Headers) -> str | None:
        scheme, _, shown = (header(headers, b"authorization") or b"").partition(b" ")
        if scheme.lower() == b"basic":
            try:
                name, _, password = b64decode(shown, validate=True).partition(b":")
            except NotBase64:
                return None
            expected = self._keys.get(name.decode("latin-1"), b"")
            return name.decode("latin-1") if compare_digest(sha256(password).digest(), expected) else None
        key = shown if scheme.lower() == b"bearer" else header(headers, b"x-api-key")
        return None if key is None else self._names.get(sha256(key.strip()).digest())


def read_clients(file: Path) -> Clients:
    """Reads one client per line: `name: key` or `name: sha256:<digest of the key>`. Raises OSError or ValueError; the
    message never contains a key.
    """
    keys: dict[str, bytes] = {}
    for number, line in enumerate(file.read_text("utf-8").splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        found = _LINE.fullmatch(line.strip())
        if found is None:
            raise ValueError(f"{file}, line {number}: write a client as `name: key`, without spaces in either")
        name, key = found.groups()
        digest = _DIGEST.fullmatch(key)
        if name in keys:
            raise ValueError(f"{file}, line {number}: {name} is there twice")
        keys[name] = bytes.fromhex(digest[1]) if digest else sha256(key.encode()).digest()
    return Clients(keys)


class AccessGuard:
    """Enforces one `access` section. `place` is its location in the file, and `name` appears in refusals. `clock`
    returns seconds. `claimed` holds the lower-case names of headers that the gateway sets, here or on other routes to
    the same apps. Without `shared`, rates are counted on this gateway only. Raises OSError, ValueError.
    """

    def __init__(
        self,
        access: AccessRules,
        place: str,
        folder: Path,
        clock: Callable[[], float],
        keys: "IssuerKeys | None" = None,
        claimed: frozenset[bytes] = frozenset(),
        name: str = "",
        shared: SharedRates | None = None,
    ) -> None:
        self._name = name = name or place
        self._clock = clock
        self._near = within(access.networks) if access.networks else None
        self._clients = None if access.clients is None else read_clients(folder / access.clients)
        self._check_token = None if keys is None or access.tokens is None else partial(keys.check, rules=access.tokens)
        self._claims = {} if access.tokens is None else access.tokens.claims
        self._told = claimed.union(name.lower().encode() for name in self._claims.values())
        if self._clients is not None or keys is not None:
            self._told |= {b"x-forwarded-user"}
        self._counted = "sub" if access.rate is None else access.rate.claim
        self._rate = self._address_rate = self._answers_rate = None
        self.mark = ""
        """Identifies this guard in answer URLs, if it has an address rate."""
        if access.rate is not None:
            self._rate = ClientRate(access.rate, place, f"access.rate of {name}", shared)
        if access.address_rate is not None:
            limit = f"access.addressRate of {name}"
            self._address_rate = ClientRate(access.address_rate, place, limit, shared)
            # A separate limit, so that a client guessing keys for an answer cannot block requests from its address.
            self._answers_rate = ClientRate(access.address_rate, f"{place} answers", limit, shared)
            self.mark = sha256(place.encode()).hexdigest()[:8]
        issuer = access.tokens and (access.tokens.issuer, access.tokens.audiences)
        self.asks = f"{access.clients} {issuer}" if access.clients or issuer else ""
        """Identifies the authority that authenticates clients (clients file, token issuer); "" if there is none."""

    def owner(self, headers: Headers) -> str | HttpResponse:
        """The client's authenticated identity, "" if none is required, or the refusal."""
        known = self._identify(headers, "sub") if self.asks else ("", headers)
        return known if isinstance(known, HttpResponse) else f"{known[0]} {self.asks}".strip()

    def has_tried(self, client: str, *, again: bool = False) -> HttpResponse | None:
        """The refusal if this address has asked for other clients' answers too often. `client` comes from `client_of`.
        `again` counts one more attempt.
        """
        return None if self._answers_rate is None else self._answers_rate.refusal(client, self._clock(), takes=again)

    def admit(self, headers: Headers, address: str) -> Headers | HttpResponse:
        """The headers for the app, with the client's name in place of its key, or the refusal."""
        if self._near is not None and not self._near(address):
            return Problem(Code.DENIED, f"access.networks of {self._name} does not name {address}").as_response()
        if self._told:
            headers = [field for field in headers if field[0].lower() not in self._told]
        client = client_of(address)
        if self._address_rate is not None:
            refusal = self._address_rate.refusal(client, self._clock())
            if refusal is not None:
                return refusal
        if self._clients is not None or self._check_token is not None:
            known = self._identify(headers, self._counted)
            if isinstance(known, HttpResponse):
                return known
            client, headers = known
        refusal = None if self._rate is None else self._rate.refusal(client, self._clock())
        return headers if refusal is None else refusal

    def _identify(self, headers: Headers, claim: str) -> tuple[str, Headers] | HttpResponse:
        """The client and the headers for the app, or the refusal. `claim` identifies the client in a token."""
        if self._clients is not None and (name := self._clients.name(headers)) is not None:
            headers = [field for field in headers if field[0].lower() not in _SHOWN]
            return f"client {name}", [*headers, (b"X-Forwarded-User", name.encode())]
        wanted = []
        if self._check_token is not None:
            shown = header(headers, b"authorization") or b""
            scheme, _, token = shown.partition(b" ")
            found = self._check_token(token.strip()) if scheme.lower() == b"bearer" else "there is none"
            if not isinstance(found, str):
                # Drop any other Authorization header: the app could read one that was not checked.
                headers = [field for field in headers if field[0].lower() != b"authorization" or field[1] == shown]
                claim = claim if claim in found else "sub"
                return f"token {claim} {found.get(claim)}", headers + self._claimed(found)
            wanted.append(f"access.tokens of {self._name} wants a bearer token ({found})")
        if self._clients is not None:
            wanted.append(
                f"access.clients of {self._name} wants a key, as a password, as a bearer token or in X-API-Key"
            )
        response = problem(401, "Unauthorized", "; or ".join(wanted), Code.DENIED)
        if self._check_token is not None:
            response.headers.append((b"WWW-Authenticate", b"Bearer"))
        if self._clients is not None:
            response.headers.append((b"WWW-Authenticate", b'Basic realm="gateway", charset="UTF-8"'))
        return response

    def _claimed(self, claims: Mapping[str, Any]) -> Headers:
        """The claims as headers. Skips a claim that is missing or has control characters."""
        told = []
        for claim, name in self._claims.items():
            value = claims.get(claim)
            if isinstance(value, list):  # the app would read an item with a comma as two
                value = ",".join(each for each in map(str, value) if "," not in each)
            text = str(value)
            if value is not None and not controls(text.encode()):
                told.append((name.encode(), text.encode()))
        return told


class AccessGuards:
    """Makes guards, and keeps the issuers' keys across reloads of the file. `clock` returns seconds. Without `shared`,
    rates are counted on this gateway only.
    """

    def __init__(self, clock: Callable[[], float], shared: SharedRates | None = None) -> None:
        self._clock = clock
        self._shared = shared
        self._issuers: dict[tuple[str, Path], IssuerKeys] = {}

    def make(
        self, access: AccessRules, place: str, folder: Path, claimed: frozenset[bytes] = frozenset(), name: str = ""
    ) -> AccessGuard | None:
        """None if there is nothing to enforce. `folder` holds the gateway's file. Raises OSError, ValueError."""
        if access == AccessRules() and not claimed:
            return None
        keys = None if access.tokens is None else self._keys(access.tokens.jwks, folder)
        return AccessGuard(access, place, folder, self._clock, keys, claimed, name, self._shared)

    def _keys(self, source: str, folder: Path) -> "IssuerKeys":
        """Raises OSError or ValueError for a file. A URL that does not answer is tried again later."""
        try:
            from meshq.gateway.jwt_auth import IssuerKeys  # an optional extra
        except ImportError as missing:
            raise ValueError(f"tokens need {missing.name}: pip install 'meshq[gateway]'") from missing
        keys = self._issuers.get((source, folder)) or IssuerKeys(source, folder, self._clock)
        if not keys.published:
            keys.read()
        elif (source, folder) not in self._issuers:
            keys.renew()
        self._issuers[source, folder] = keys
        return keys

    @property
    def due(self) -> "list[IssuerKeys]":
        """The issuers' keys that need to be renewed."""
        return [keys for keys in list(self._issuers.values()) if keys.due]  # a thread may `make` meanwhile
