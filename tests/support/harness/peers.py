"""Support for peer connections in the harness."""

import ssl

import pytest

from meshq_sidecar.peer_to_peer import tls


class PlaintextSession:
    """Stands in for TLS on a Python without pre-shared keys. Its handshake compares the keys, and it encrypts nothing.

    `make test-all SUITE=peers` runs the same tests with real TLS.
    """

    def __init__(self, key: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *, is_server: bool) -> None:
        self._key = key
        self._incoming = incoming
        self.read = incoming.read
        self.write = outgoing.write
        self.write(key)

    def do_handshake(self) -> None:
        if self._incoming.pending < len(self._key):
            raise ssl.SSLWantReadError
        if self.read(len(self._key)) != self._key:
            raise ssl.SSLError("wrong key")


def replace_missing_tls(patch: pytest.MonkeyPatch) -> None:
    if not tls.IS_SUPPORTED:
        patch.setattr(tls, "IS_SUPPORTED", True)
        patch.setattr(tls, "create_session", PlaintextSession)
