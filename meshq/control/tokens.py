"""Tokens with which containers without a sidecar register. Each is valid for one service of one mesh.

A token is HMAC-SHA256 of mesh and service under the secret of the control API. So no token has to be stored, and every
replica with the secret accepts it. A token is valid for as long as the secret.
"""

import hmac
from collections.abc import Sequence
from dataclasses import dataclass

MIN_SECRET_LENGTH = 16
"""Characters. An attacker with one token can guess secrets offline."""


def parse_secrets(text: str) -> tuple[str, ...]:
    """The secrets in MESHQ_CONTROL_SECRET: several, separated by commas, while one replaces another."""
    secrets = tuple(secret for part in text.split(",") if (secret := part.strip()))
    if any(len(secret) < MIN_SECRET_LENGTH for secret in secrets):
        raise ValueError(
            f"a secret needs at least {MIN_SECRET_LENGTH} characters: `openssl rand -hex 32` prints a good one"
        )
    return secrets


@dataclass(frozen=True, slots=True, repr=False)  # it has secrets
class RegistrationTokens:
    """The first of `secrets` makes tokens; tokens of all secrets are accepted. Without a secret no container can
    register."""

    mesh: str
    secrets: Sequence[str]

    def issue(self, service: str) -> str:
        """64 hexadecimal digits. There must be a secret."""
        return _derive_token(self.secrets[0], self.mesh, service)

    def is_valid(self, service: str, token: bytes) -> bool:
        # Compares with every secret, so that the timing reveals nothing.
        matches = [hmac.compare_digest(_derive_token(s, self.mesh, service).encode(), token) for s in self.secrets]
        return any(matches)


def _derive_token(secret: str, mesh: str, service: str) -> str:
    return hmac.new(secret.encode(), f"meshq registration\0{mesh}\0{service}".encode(), "sha256").hexdigest()
