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

CLOCK_LEEWAY_SECONDS = 30
"""Seconds by which the issuer's clock may differ."""
REFRESH_INTERVAL_SECONDS, UNKNOWN_KEY_REFRESH_INTERVAL_SECONDS = 300.0, 5.0
"""Seconds between fetches of published keys: normally, and after a token named an unknown key."""
FETCH_TIMEOUT_SECONDS = 5.0
MAX_JWKS_BYTES = 2**20


class JwksKeySet:
    """`source`: a file or an https URL. `clock` returns seconds."""

    def __init__(self, source: str, config_dir: Path, clock: Callable[[], float]) -> None:
        self._source = source
        self._config_dir = config_dir
        self._clock = clock
        self._keys: dict[str | None, jwt.PyJWK] = {}
        self._loaded_at = clock()
        self._saw_unknown_key = False

    @property
    def is_remote(self) -> bool:
        """Whether the keys are at a URL."""
        return self._source.startswith("https://")

    def _find_key(self, key_id: str | None) -> jwt.PyJWK | None:
        """A token need not name the key if there is only one."""
        if key_id is None and len(self._keys) == 1:
            return next(iter(self._keys.values()))
        key = self._keys.get(key_id)
        self._saw_unknown_key |= key is None
        return key

    @property
    def is_stale(self) -> bool:
        """Whether to `read` them again."""
        age = self._clock() - self._loaded_at
        return self.is_remote and age >= (
            UNKNOWN_KEY_REFRESH_INTERVAL_SECONDS
            if self._saw_unknown_key or not self._keys
            else REFRESH_INTERVAL_SECONDS
        )

    def load(self) -> None:
        """May block for seconds. Raises OSError or ValueError, and then keeps the old keys."""
        self._loaded_at, self._saw_unknown_key = self._clock(), False
        if self.is_remote:
            try:
                with urllib.request.urlopen(self._source, timeout=FETCH_TIMEOUT_SECONDS) as response:
                    text = response.read(MAX_JWKS_BYTES)
            except HTTPException as error:
                raise OSError(f"{self._source} broke off its answer, or it is not HTTP: {error!r}") from error
        else:
            text = (self._config_dir / self._source).read_bytes()
        try:
            keys = jwt.PyJWKSet.from_dict(json.loads(text)).keys
        except (jwt.PyJWTError, AttributeError) as error:
            raise ValueError(f"{self._source} is no set of public keys (JWKS): {error}") from error
        # A symmetric key would let anyone who can read the set forge tokens.
        self._keys = {key.key_id: key for key in keys if key.key_type != "oct"}

    def refresh(self) -> None:
        """As `read`, but only logs a fault."""
        try:
            self.load()
        except (OSError, ValueError) as error:
            logger.warning("the keys at %s cannot be read: %s; any old ones stay; trying again", self._source, error)

    def verify_token(self, token: bytes, rules: TokenRules) -> Mapping[str, Any] | str:
        """The claims of the token, or what is wrong with it."""
        try:
            key_id = jwt.get_unverified_header(token).get("kid")
            key = self._find_key(key_id)
            if key is None:
                return "its key is not one of the issuer's"
            claims: Mapping[str, Any] = jwt.decode(
                token,
                key,
                audience=rules.audiences or None,
                issuer=rules.issuer,
                leeway=CLOCK_LEEWAY_SECONDS,
                options={"require": ["exp", "iss"], "verify_aud": bool(rules.audiences)},
            )
        except jwt.PyJWTError as error:
            return str(error)
        return claims
