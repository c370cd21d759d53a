"""Bearer tokens (JWT), checked with the keys that their issuer publishes (JWKS)."""

import json
import logging
import urllib.request
from collections.abc import Callable, Mapping
from http.client import HTTPException
from pathlib import Path
from typing import Any

import jwt

from meshq.gateway.config import TokenRules

logger = logging.getLogger(__name__)

LEEWAY = 30
"""Seconds by which the issuer's clock may differ."""
RENEW_EVERY, MISSED_EVERY = 300.0, 5.0
"""Seconds between fetches of published keys: normally, and after a token named an unknown key."""
FETCH_TIMEOUT = 5.0
MOST_BYTES = 2**20


class IssuerKeys:
    """`source`: a file or an https URL. `clock` returns seconds."""

    def __init__(self, source: str, folder: Path, clock: Callable[[], float]) -> None:
        self._source = source
        self._folder = folder
        self._clock = clock
        self._keys: dict[str | None, jwt.PyJWK] = {}
        self._read_at = clock()
        self._missed = False

    @property
    def published(self) -> bool:
        """Whether the keys are at a URL."""
        return self._source.startswith("https://")

    def _find(self, ident: str | None) -> jwt.PyJWK | None:
        """A token need not name the key if there is only one."""
        if ident is None and len(self._keys) == 1:
            return next(iter(self._keys.values()))
        found = self._keys.get(ident)
        self._missed |= found is None
        return found

    @property
    def due(self) -> bool:
        """Whether to `read` them again."""
        age = self._clock() - self._read_at
        return self.published and age >= (MISSED_EVERY if self._missed or not self._keys else RENEW_EVERY)

    def read(self) -> None:
        """May block for seconds. Raises OSError or ValueError, and then keeps the old keys."""
        self._read_at, self._missed = self._clock(), False
        if self.published:
            try:
                with urllib.request.urlopen(self._source, timeout=FETCH_TIMEOUT) as answer:
                    text = answer.read(MOST_BYTES)
            except HTTPException as error:
                raise OSError(f"{self._source} broke off its answer, or it is not HTTP: {error!r}") from error
        else:
            text = (self._folder / self._source).read_bytes()
        try:
            found = jwt.PyJWKSet.from_dict(json.loads(text)).keys
        except (jwt.PyJWTError, AttributeError) as error:
            raise ValueError(f"{self._source} is no set of public keys (JWKS): {error}") from error
        # A symmetric key would let anyone who can read the set forge tokens.
        self._keys = {key.key_id: key for key in found if key.key_type != "oct"}

    def renew(self) -> None:
        """As `read`, but only logs a fault."""
        try:
            self.read()
        except (OSError, ValueError) as error:
            logger.warning("the keys at %s cannot be read: %s; any old ones stay; trying again", self._source, error)

    def check(self, token: bytes, rules: TokenRules) -> Mapping[str, Any] | str:
        """The claims of the token, or what is wrong with it."""
        try:
            ident = jwt.get_unverified_header(token).get("kid")
            key = self._find(ident)
            if key is None:
                return "its key is not one of the issuer's"
            claims: Mapping[str, Any] = jwt.decode(
                token,
                key,
                audience=rules.audiences or None,
                issuer=rules.issuer,
                leeway=LEEWAY,
                options={"require": ["exp", "iss"], "verify_aud": bool(rules.audiences)},
            )
        except jwt.PyJWTError as error:
            return str(error)
        return claims
