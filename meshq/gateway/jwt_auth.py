"""Verifies bearer tokens (JWT) against their issuer's public keys (JWKS)."""

import asyncio
import json
import logging
import math
import socket
import ssl
from collections.abc import Callable, Mapping
from ipaddress import ip_address
from typing import Any

import httpx2
import jwt

from meshq import __version__
from meshq.core.errors import Code, Problem
from meshq.core.ip import is_forbidden_backend_address
from meshq.gateway.config.access import TokenRules

logger = logging.getLogger(__name__)

CLOCK_LEEWAY_SECONDS = 30
"""Allowed clock skew between the token issuer and the gateway."""
REFRESH_INTERVAL_SECONDS, UNKNOWN_KEY_REFRESH_INTERVAL_SECONDS = 300.0, 5.0
"""Seconds between JWKS downloads. The shorter interval applies after an unknown key ID or a failed download."""
FETCH_TIMEOUT_SECONDS = 5.0
"""The time allowed for a whole download, including its redirects."""
MAX_JWKS_BYTES = 2**20
MAX_REDIRECTS = 5
_REQUEST_HEADERS = {"User-Agent": f"meshq/{__version__}", "Accept-Encoding": "identity"}
"""Web application firewalls block the default User-Agent of HTTP libraries. Compression would defeat the size limit."""
_RSA_ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")

_SigningKey = tuple[Any, tuple[str, ...]]
"""A public key, and the algorithms that it may be used with."""


class JwksKeySet:
    """The public keys of a token issuer. It has none until `load` or `refresh` has succeeded.

    Args:
        source: The URL or file name of the JWKS document.
        clock: Returns the current time in seconds.
    """

    def __init__(self, source: str, clock: Callable[[], float]) -> None:
        self._source = source
        self._clock = clock
        self._keys_by_id: dict[str | None, _SigningKey] = {}
        self._fetched_at = -math.inf
        self._saw_unknown_key = False
        self.error = ""
        """Why the latest download failed; empty if it succeeded."""

    def _find_key(self, key_id: str | None) -> _SigningKey | None:
        """Return the key with this ID, or None. A token may omit the ID if the set has only one key."""
        if key_id is None and len(self._keys_by_id) == 1:
            return next(iter(self._keys_by_id.values()))
        key = self._keys_by_id.get(key_id)
        self._saw_unknown_key |= key is None
        return key

    @property
    def is_stale(self) -> bool:
        """Whether the keys are due to be downloaded. Always False for a file."""
        is_urgent = self._saw_unknown_key or self.error
        interval = UNKNOWN_KEY_REFRESH_INTERVAL_SECONDS if is_urgent else REFRESH_INTERVAL_SECONDS
        return "://" in self._source and self._clock() - self._fetched_at >= interval

    def load(self, document: bytes) -> None:
        """Replace the keys with those of a JWKS document.

        Raises:
            ValueError: The document is invalid or has no usable key. The previous keys stay in use.
        """
        try:
            # A symmetric key would let anyone who can read the set forge tokens. PyJWT cannot verify with a private one.
            entries = [
                entry
                for entry in json.loads(document)["keys"]
                if entry.get("kty") != "oct" and "d" not in entry and entry.get("use", "sig") == "sig"
            ]
            # `alg` is optional (RFC 7517, section 4.4), and Microsoft Entra ID omits it.
            unrestricted = {entry.get("kid") for entry in entries if entry.get("kty") == "RSA" and "alg" not in entry}
            self._keys_by_id = {
                key.key_id: (key.key, _RSA_ALGORITHMS if key.key_id in unrestricted else (key.algorithm_name,))
                for key in jwt.PyJWKSet(entries).keys
            }
        except (jwt.PyJWTError, AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
            raise ValueError(f"{self._source} is not a valid JSON Web Key Set (JWKS): {error}") from error

    async def refresh(self) -> None:
        """Download the keys. A failure is logged and stored in `error`, and the previous keys stay in use."""
        self._fetched_at, self._saw_unknown_key = self._clock(), False
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_SECONDS):
                self.load(await _download(self._source))
            self.error = ""
        except (OSError, ValueError, httpx2.HTTPError, httpx2.InvalidURL) as error:
            message = f"failed to load JWKS from {self._source}: {str(error) or type(error).__name__}"
            if message != self.error:
                logger.warning("%s; keeping any previous keys and retrying", message)
            self.error = message

    def verify_token(self, token: bytes, rules: TokenRules) -> Mapping[str, Any] | Problem:
        """Verify a token's signature, expiry, issuer and audience.

        Returns:
            The token's claims, a `denied` error if it is invalid, or an `unavailable` error if there are no keys.
        """
        try:
            key = self._find_key(jwt.get_unverified_header(token).get("kid"))
            if not self._keys_by_id:  # a 401 would make the client discard a token that may be valid
                return Problem(Code.UNAVAILABLE, "the token issuer's keys are unavailable: retry later")
            if key is None:
                return Problem(Code.DENIED, "the signing key is not in the issuer's JWKS")
            claims: Mapping[str, Any] = jwt.decode(
                token,
                *key,
                audience=rules.audiences or None,
                issuer=rules.issuer,
                leeway=CLOCK_LEEWAY_SECONDS,
                # Some issuers use numbers as subjects.
                options={"require": ["exp", "iss"], "verify_aud": bool(rules.audiences), "verify_sub": False},
            )
        except jwt.PyJWTError as error:
            return Problem(Code.DENIED, str(error))
        return claims


async def _download(url: str) -> bytes:
    """Return the document at `url`. Redirects are followed here, so that each one is checked and its body is not read."""
    tls, is_https = await asyncio.to_thread(ssl.create_default_context), url.startswith("https://")
    async with httpx2.AsyncClient(verify=tls, headers=_REQUEST_HEADERS, trust_env=is_https) as client:
        location = httpx2.URL(url)
        for _ in range(1 + MAX_REDIRECTS):
            if location.scheme != "https":
                if is_https:
                    raise ValueError(f"it redirects to {location}, which is not an https URL")
                await _check_internal_host(location.host)
            async with client.stream("GET", location) as response:
                if response.next_request is not None:
                    location = response.next_request.url
                    continue
                if response.status_code != 200:
                    raise ValueError(f"the server returned status {response.status_code}")
                document = b""
                async for chunk in response.aiter_raw():
                    document += chunk
                    if len(document) > MAX_JWKS_BYTES:
                        raise ValueError(f"the document exceeds {MAX_JWKS_BYTES} bytes")
                return document
    raise ValueError("there are too many redirects")


async def _check_internal_host(host: str) -> None:
    """Raise ValueError unless the host is a Kubernetes Service or has only private addresses."""
    is_service = host.rstrip(".").endswith((".svc", ".svc.cluster.local"))  # GKE gives Services public addresses
    for *_, socket_address in await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM):
        ip = str(socket_address[0])
        if is_forbidden_backend_address(ip) or (ip_address(ip).is_global and not is_service):
            raise ValueError(f"{host} resolves to {ip}, which is outside the cluster: use an https URL")
