"""Access control for routing rules: IP allow lists, API keys, JWT authentication and rate limits.

Each rejection response names the setting that caused it.
"""

from collections.abc import Callable, Mapping
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshq.core.errors import Code, Problem
from meshq.core.http import Headers, HttpResponse, get_header, has_control_chars, problem_response
from meshq.core.ip import get_client_id
from meshq.extras import describe_missing_package
from meshq.gateway.api_keys import read_api_keys
from meshq.gateway.config.access import AccessRules
from meshq.gateway.forwarded_headers import build_network_matcher
from meshq.gateway.rate_limit import RateLimiter, SharedRateLimits

if TYPE_CHECKING:
    from meshq.gateway.jwt_auth import JwksKeySet

_CREDENTIAL_HEADERS = frozenset({b"authorization", b"x-api-key"})


class AccessGuard:
    """Enforces one `access` section of the gateway configuration.

    Args:
        access: The section to enforce.
        location: Position of the section in the configuration file, such as `routes[0].rules[1]`.
        config_dir: Directory against which the path of the API key file is resolved.
        clock: Returns the current time in seconds.
        key_set: The token issuer's public keys. Required to enforce `access.tokens`.
        identity_headers: Lower-case names of the headers in which the gateway passes a client's identity to apps, on
            this route or any other. They are removed from requests so that clients cannot forge them.
        name: Name of the route or rule in rejection responses. Defaults to `location`.
        shared_limits: Shares rate limit usage between replicas. If None, each replica counts separately.

    Raises:
        OSError: The API key file cannot be read.
        ValueError: The API key file is invalid.
    """

    def __init__(
        self,
        access: AccessRules,
        location: str,
        config_dir: Path,
        clock: Callable[[], float],
        key_set: "JwksKeySet | None" = None,
        identity_headers: frozenset[bytes] = frozenset(),
        name: str = "",
        shared_limits: SharedRateLimits | None = None,
    ) -> None:
        self._display_name = name = name or location
        self._clock = clock
        self._is_allowed_address = build_network_matcher(access.networks) if access.networks else None
        self._api_keys = None if access.clients is None else read_api_keys(config_dir / access.clients)
        self._verify_token = (
            None if key_set is None or access.tokens is None else partial(key_set.verify_token, rules=access.tokens)
        )
        self._claim_headers = {} if access.tokens is None else access.tokens.claims
        self._identity_headers = identity_headers.union(name.lower().encode() for name in self._claim_headers.values())
        if self._api_keys is not None or key_set is not None:
            self._identity_headers |= {b"x-forwarded-user"}
        self._rate_limit_claim = "sub" if access.rate is None else access.rate.claim
        self._client_limiter = self._address_limiter = self._status_url_limiter = None
        self.limiter_id = ""
        """Identifies this guard's `addressRate` limit in the status URLs of async requests; empty without a limit."""
        if access.rate is not None:
            self._client_limiter = RateLimiter(access.rate, location, f"access.rate of {name}", shared_limits)
        if access.address_rate is not None:
            limit_name = f"access.addressRate of {name}"
            self._address_limiter = RateLimiter(access.address_rate, location, limit_name, shared_limits)
            # A separate limiter, so that a client that guesses keys on a status URL does not use up the limit for
            # ordinary requests from its address.
            self._status_url_limiter = RateLimiter(
                access.address_rate, f"{location} answers", limit_name, shared_limits
            )
            self.limiter_id = sha256(location.encode()).hexdigest()[:8]
        issuer_and_audiences = access.tokens and (access.tokens.issuer, access.tokens.audiences)
        self.auth_realm = f"{access.clients} {issuer_and_audiences}" if access.clients or issuer_and_audiences else ""
        """The source of client identities (API key file, token issuer); empty if no authentication is required."""

    def get_principal(self, headers: Headers) -> str | HttpResponse:
        """Authenticate a request and return its principal: the client's identity, qualified by `auth_realm`.

        Returns:
            The principal, an empty string if no authentication is required, or a 401 response.
        """
        identity = self._authenticate(headers, "sub") if self.auth_realm else ("", headers)
        return identity if isinstance(identity, HttpResponse) else f"{identity[0]} {self.auth_realm}".strip()

    def check_failed_attempts(self, client_id: str, *, record_attempt: bool = False) -> HttpResponse | None:
        """Rate-limit a client's failed attempts to authenticate at the status URL of an async request.

        Args:
            client_id: The client's address, as returned by `get_client_id`.
            record_attempt: Whether to count one more failed attempt.

        Returns:
            A 429 response if the address has exceeded `access.addressRate`, otherwise None.
        """
        return (
            None
            if self._status_url_limiter is None
            else self._status_url_limiter.check(client_id, self._clock(), consume=record_attempt)
        )

    def admit(self, headers: Headers, address: str) -> Headers | HttpResponse:
        """Check a request against the allow list, address rate limit, authentication and client rate limit.

        Args:
            headers: The request headers.
            address: The client's IP address.

        Returns:
            The headers to forward to the app, or the rejection response. In the forwarded headers, an API key is
            replaced by the client's name, and the configured token claims are added.
        """
        if self._is_allowed_address is not None and not self._is_allowed_address(address):
            return Problem(
                Code.DENIED, f"access.networks of {self._display_name} does not allow {address}"
            ).as_response()
        if self._identity_headers:
            headers = [pair for pair in headers if pair[0].lower() not in self._identity_headers]
        client_id = get_client_id(address)
        if self._address_limiter is not None:
            rejection = self._address_limiter.check(client_id, self._clock())
            if rejection is not None:
                return rejection
        if self._api_keys is not None or self._verify_token is not None:
            identity = self._authenticate(headers, self._rate_limit_claim)
            if isinstance(identity, HttpResponse):
                return identity
            client_id, headers = identity
        rejection = None if self._client_limiter is None else self._client_limiter.check(client_id, self._clock())
        return headers if rejection is None else rejection

    def _authenticate(self, headers: Headers, identity_claim: str) -> tuple[str, Headers] | HttpResponse:
        """Return the client's identity and the headers to forward, or a 401 response.

        `claim` is the token claim that identifies the client. `sub` is used if the token lacks that claim.
        """
        if self._api_keys is not None and (name := self._api_keys.authenticate(headers)) is not None:
            headers = [pair for pair in headers if pair[0].lower() not in _CREDENTIAL_HEADERS]
            return f"client {name}", [*headers, (b"X-Forwarded-User", name.encode())]
        unmet_requirements = []
        if self._verify_token is not None:
            authorization = get_header(headers, b"authorization") or b""
            scheme, _, token = authorization.partition(b" ")
            claims_or_error = self._verify_token(token.strip()) if scheme.lower() == b"bearer" else "none was sent"
            if not isinstance(claims_or_error, str):
                # Drop any other Authorization header: the app could read one that was not checked.
                headers = [pair for pair in headers if pair[0].lower() != b"authorization" or pair[1] == authorization]
                identity_claim = identity_claim if identity_claim in claims_or_error else "sub"
                return (
                    f"token {identity_claim} {claims_or_error.get(identity_claim)}",
                    headers + self._build_claim_headers(claims_or_error),
                )
            unmet_requirements.append(
                f"access.tokens of {self._display_name} requires a valid bearer token ({claims_or_error})"
            )
        if self._api_keys is not None:
            unmet_requirements.append(
                f"access.clients of {self._display_name} requires an API key, "
                "sent as a Basic password, as a bearer token or in X-API-Key"
            )
        response = problem_response(401, "Unauthorized", "; or ".join(unmet_requirements), Code.DENIED)
        if self._verify_token is not None:
            response.headers.append((b"WWW-Authenticate", b"Bearer"))
        if self._api_keys is not None:
            response.headers.append((b"WWW-Authenticate", b'Basic realm="gateway", charset="UTF-8"'))
        return response

    def _build_claim_headers(self, claims: Mapping[str, Any]) -> Headers:
        """Convert token claims to headers, skipping claims that are missing or contain control characters."""
        headers = []
        for claim, name in self._claim_headers.items():
            value = claims.get(claim)
            # Items that contain a comma are dropped, because the app would parse each of them as two.
            if isinstance(value, list):
                value = ",".join(item for item in map(str, value) if "," not in item)
            text = str(value)
            if value is not None and not has_control_chars(text.encode()):
                headers.append((name.encode(), text.encode()))
        return headers


class AccessGuardFactory:
    """Creates access guards, and caches the token issuers' public keys across configuration reloads.

    Args:
        clock: Returns the current time in seconds.
        shared_limits: Shares rate limit usage between replicas. If None, each replica counts separately.
    """

    def __init__(self, clock: Callable[[], float], shared_limits: SharedRateLimits | None = None) -> None:
        self._clock = clock
        self._shared_limits = shared_limits
        self._key_sets: dict[tuple[str, Path], JwksKeySet] = {}

    def create(
        self,
        access: AccessRules,
        location: str,
        config_dir: Path,
        identity_headers: frozenset[bytes] = frozenset(),
        name: str = "",
    ) -> AccessGuard | None:
        """Create the guard for one `access` section. See `AccessGuard` for the arguments.

        Returns:
            The guard, or None if there is nothing to enforce.

        Raises:
            OSError: The API key file or the JWKS file cannot be read.
            ValueError: One of these files is invalid, or token authentication needs a package that is not installed.
        """
        if access == AccessRules() and not identity_headers:
            return None
        key_set = None if access.tokens is None else self._get_key_set(access.tokens.jwks, config_dir)
        return AccessGuard(
            access, location, config_dir, self._clock, key_set, identity_headers, name, self._shared_limits
        )

    def _get_key_set(self, jwks_source: str, config_dir: Path) -> "JwksKeySet":
        """Return the key set at `jwks_source`, a JWKS file or URL.

        An unreadable or invalid file raises OSError or ValueError. A failed download is logged and retried later.
        """
        try:
            from meshq.gateway.jwt_auth import JwksKeySet  # an optional extra
        except ImportError as error:
            raise ValueError(f"access.tokens: {describe_missing_package(error, 'gateway')}") from error
        key_set = self._key_sets.get((jwks_source, config_dir)) or JwksKeySet(jwks_source, config_dir, self._clock)
        if not key_set.is_remote:
            key_set.load()
        elif (jwks_source, config_dir) not in self._key_sets:
            key_set.refresh()
        self._key_sets[jwks_source, config_dir] = key_set
        return key_set

    @property
    def stale_key_sets(self) -> "list[JwksKeySet]":
        """The key sets that are due for a refresh."""
        # Iterate over a copy: another thread may call `create` concurrently.
        return [keys for keys in list(self._key_sets.values()) if keys.is_stale]
