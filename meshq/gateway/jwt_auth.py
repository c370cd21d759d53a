"""Verifies bearer tokens (JWT) against their issuer's public keys (JWKS)."""

import json
import logging
import urllib.request
from collections.abc import Callable, Mapping
from http.client import HTTPException
from pathlib import Path
from typing import Any

import jwt

from meshq.gateway.config.access import TokenRules

logger = logging.getLogger(__name__)

CLOCK_LEEWAY_SECONDS = 30
"""Allowed clock skew between the token issuer and the gateway."""
REFRESH_INTERVAL_SECONDS, UNKNOWN_KEY_REFRESH_INTERVAL_SECONDS = 300.0, 5.0
"""Seconds between JWKS downloads. The shorter interval applies after an unknown key ID, or with no keys loaded."""
FETCH_TIMEOUT_SECONDS = 5.0
MAX_JWKS_BYTES = 2**20


class JwksKeySet:
    """The public keys of a token issuer.

    Args:
        source: File path or https URL of the JWKS document.
        config_dir: Directory against which a file path is resolved.
        clock: Returns the current time in seconds.
    """

    def __init__(self, source: str, config_dir: Path, clock: Callable[[], float]) -> None:
        self._jwks_source = source
        self._config_dir = config_dir
        self._clock = clock
        self._keys_by_id: dict[str | None, jwt.PyJWK] = {}
        self._loaded_at = clock()
        self._saw_unknown_key = False

    @property
    def is_remote(self) -> bool:
        """Whether the keys are downloaded from a URL."""
        return self._jwks_source.startswith("https://")

    def _find_key(self, key_id: str | None) -> jwt.PyJWK | None:
        """Return the key with this ID, or None. A token may omit the ID if the set has only one key."""
        if key_id is None and len(self._keys_by_id) == 1:
            return next(iter(self._keys_by_id.values()))
        key = self._keys_by_id.get(key_id)
        self._saw_unknown_key |= key is None
        return key

    @property
    def is_stale(self) -> bool:
        """Whether the keys are due to be downloaded again. Always False for a file."""
        age = self._clock() - self._loaded_at
        return self.is_remote and age >= (
            UNKNOWN_KEY_REFRESH_INTERVAL_SECONDS
            if self._saw_unknown_key or not self._keys_by_id
            else REFRESH_INTERVAL_SECONDS
        )

    def load(self) -> None:
        """Read or download the keys. May block for seconds. On failure, the previous keys stay in use.

        Raises:
            OSError: The file cannot be read, or the download failed.
            ValueError: The document is not a valid JWKS.
        """
        self._loaded_at, self._saw_unknown_key = self._clock(), False
        if self.is_remote:
            try:
                with urllib.request.urlopen(self._jwks_source, timeout=FETCH_TIMEOUT_SECONDS) as response:
                    text = response.read(MAX_JWKS_BYTES)
            except HTTPException as error:
                raise OSError(f"{self._jwks_source} sent a truncated or invalid HTTP response: {error!r}") from error
        else:
            text = (self._config_dir / self._jwks_source).read_bytes()
        try:
            keys = jwt.PyJWKSet.from_dict(json.loads(text)).keys
        except (jwt.PyJWTError, AttributeError) as error:
            raise ValueError(f"{self._jwks_source} is not a valid JSON Web Key Set (JWKS): {error}") from error
        # A symmetric key would let anyone who can read the set forge tokens.
        self._keys_by_id = {key.key_id: key for key in keys if key.key_type != "oct"}

    def refresh(self) -> None:
        """Reload the keys like `load`, but log a failure instead of raising it."""
        try:
            self.load()
        except (OSError, ValueError) as error:
            logger.warning(
                "failed to load JWKS from %s: %s; keeping any previous keys and retrying", self._jwks_source, error
            )

    def verify_token(self, token: bytes, rules: TokenRules) -> Mapping[str, Any] | str:
        """Verify a token's signature, expiry, issuer and audience.

        Returns:
            The token's claims, or a message that explains why it is invalid.
        """
        try:
            key_id = jwt.get_unverified_header(token).get("kid")
            key = self._find_key(key_id)
            if key is None:
                return "the signing key is not in the issuer's JWKS"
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
