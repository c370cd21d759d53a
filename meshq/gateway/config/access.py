"""Schema of the `access` section of a route or rule: IP allow list, authentication and rate limits."""

from pathlib import Path
from typing import Annotated, Self

from pydantic import AfterValidator, Field, model_validator

from meshq.formats.model import StrictModel
from meshq.formats.types import Text, duration, integer
from meshq.gateway.config.fields import FilePath, HeaderName, Network


class RateLimit(StrictModel):
    """A rate limit: a number of requests per period."""

    requests: Annotated[int, integer(1)]
    """The number of requests allowed in each period."""
    per: Annotated[int, duration("24h", allow_zero=False)]
    """The period, such as `1m`."""


class ClientRateLimit(RateLimit):
    """A rate limit for each client."""

    claim: Text = "sub"
    """The JWT claim that identifies a client. Tokens with the same value share one rate limit."""


def _validate_jwks_source(text: str) -> str:
    if "://" in text and not text.startswith("https://"):
        raise ValueError("must be an https URL or a file path")
    return text


class TokenRules(StrictModel):
    """Requirements for bearer tokens (JWT)."""

    issuer: Text
    """The value that a token's `iss` claim must have."""
    audiences: tuple[Text, ...] = ()
    """The accepted values of the `aud` claim. Default: any."""
    jwks: Annotated[Text, AfterValidator(_validate_jwks_source)]
    """The https URL or file path of the issuer's public keys (JWKS)."""
    claims: dict[Text, HeaderName] = Field(default_factory=dict)
    """Maps JWT claims to the request headers in which the app receives them: `{sub: X-User}`."""


class AccessRules(StrictModel):
    """Access control: IP allow list, authentication and rate limits."""

    networks: tuple[Network, ...] = ()
    """The allowed client addresses and networks. Other clients get 403."""
    clients: FilePath | None = None
    """A file of API keys, with a line `name: key` for each client. Requests without valid credentials get 401."""
    tokens: TokenRules | None = None
    """The requirements for bearer tokens (JWT). Requests without valid credentials get 401."""
    rate: ClientRateLimit | None = None
    """The rate limit for each authenticated client, or for each IP address if no authentication is required."""
    address_rate: RateLimit | None = None
    """The rate limit for each client address, applied before authentication."""

    @model_validator(mode="after")
    def _check_claim_has_tokens(self) -> Self:
        if self.tokens is None and self.rate is not None and "claim" in self.rate.model_fields_set:
            raise ValueError("rate.claim refers to a token claim, so `tokens` must be set too")
        return self

    @property
    def files(self) -> list[Path]:
        """The API key file and JWKS file that this section references."""
        jwks_files = [] if self.tokens is None or "://" in self.tokens.jwks else [Path(self.tokens.jwks)]
        return jwks_files if self.clients is None else [self.clients, *jwks_files]
