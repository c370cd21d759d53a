"""Registration tokens for containers without a sidecar. Each token is valid for one service of one mesh.

A token is the HMAC-SHA256 of the mesh and service names, keyed with the control API's secret. Tokens therefore need no
storage, and every replica that has the secret accepts them. A token is valid for as long as its secret is configured.
"""

import hmac
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, repr=False)  # keep the secrets out of logs
class RegistrationTokens:
    """Issues and validates registration tokens.

    Attributes:
        mesh: The name of the mesh.
        secrets: The first secret issues tokens, and all of them validate. If empty, no container can register.
    """

    mesh: str
    secrets: Sequence[str]

    def issue(self, service: str) -> str:
        """Return the service's token as 64 hexadecimal digits. `secrets` must not be empty."""
        return _derive_token(self.secrets[0], self.mesh, service)

    def is_valid(self, service: str, token: bytes) -> bool:
        # Compare with every secret, so that the timing does not reveal which one matched.
        matches = [hmac.compare_digest(_derive_token(s, self.mesh, service).encode(), token) for s in self.secrets]
        return any(matches)


def _derive_token(secret: str, mesh: str, service: str) -> str:
    return hmac.new(secret.encode(), f"meshq registration\0{mesh}\0{service}".encode(), "sha256").hexdigest()
