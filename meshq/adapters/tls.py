"""TLS contexts from files: for connections to the broker and the registry, whose files may be renewed at any time, and
for meshq's own servers."""

import logging
import socket
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

logger = logging.getLogger(__name__)

Files = tuple[Path | None, Path | None, Path | None]
"""MESHQ_TLS_CA, MESHQ_TLS_CERT, MESHQ_TLS_KEY."""
SYSTEM: Files = (None, None, None)
"""Trust the system's CAs and present no client certificate."""


def context(ca: Path | None, cert: Path | None, key: Path | None) -> ssl.SSLContext:
    """A client context. `ca` verifies the server's certificate (default: the system's CAs); `cert` and `key` are the
    client's. Raises OSError if a file cannot be read, ssl.SSLError if a file holds no certificate or the key does not
    match."""
    made = ssl.create_default_context(cafile=None if ca is None else str(ca))
    made.minimum_version = ssl.TLSVersion.TLSv1_2
    if cert is not None:
        made.load_cert_chain(str(cert), None if key is None else str(key))
    return made


def shown_until(address: tuple[str, int], trusting: ssl.SSLContext, seconds: float) -> datetime:
    """The expiry time of the certificate that the server at `address` presents. Raises ssl.SSLError if the certificate
    is not valid for this host or the server does not speak TLS, and OSError if the server cannot be reached."""
    with (
        socket.create_connection(address, seconds) as plain,
        trusting.wrap_socket(plain, server_hostname=address[0]) as secure,
    ):
        found = secure.getpeercert() or {}
    return datetime.fromtimestamp(ssl.cert_time_to_seconds(str(found["notAfter"])), UTC)


class Renewed:
    """A callable that returns a context for the current files. The constructor raises the same errors as `context`. If
    the files later fail to load, as in the middle of a renewal, the old context stays in use."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._stamps = self._look()
        self._context = context(*files)

    def __call__(self) -> ssl.SSLContext:
        stamps = self._look()
        if stamps != self._stamps:
            try:
                self._context = context(*self._files)
                self._stamps = stamps
            except OSError as error:
                logger.warning("the renewed TLS files are not used: %s", error)
        return self._context

    def _look(self) -> list[tuple[int, int, int] | None]:
        return [None if file is None else stamp(file) for file in self._files]


def stamp(file: Path) -> tuple[int, int, int] | None:
    """A value that changes with the file's content, also when a symlink is repointed. None if the file does not
    exist."""
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns


class ServerFiles(NamedTuple):
    """PEM files."""

    cert: Path
    """The certificate, followed by its intermediate certificates."""
    key: Path
    client_ca: Path | None = None
    """The CA that must have issued the clients' certificates. None: clients need no certificate."""


class Served(NamedTuple):
    """The validated contents of ServerFiles."""

    context: ssl.SSLContext
    cert: bytes
    key: bytes
    client_ca: bytes | None


def server_context() -> ssl.SSLContext:
    """A context for HTTPS, without a certificate yet."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    made.minimum_version = ssl.TLSVersion.TLSv1_2
    made.set_alpn_protocols(["http/1.1"])
    return made


def load_server_files(files: ServerFiles) -> Served:
    """Raises OSError, which names the bad file and the fault."""
    cert, key = _read(files.cert), _read(files.key)
    client_ca = None if files.client_ca is None else _read(files.client_ca)
    made = server_context()
    try:
        # With "" an encrypted key is an error. Without it OpenSSL would ask for a password at the terminal.
        made.load_cert_chain(files.cert, files.key, "")
    except ssl.SSLError as error:
        raise OSError(f"{files.cert} and {files.key} are not a PEM certificate and its key: {error}") from error
    if files.client_ca is not None:
        try:
            made.load_verify_locations(files.client_ca)
        except ssl.SSLError as error:
            raise OSError(f"{files.client_ca} holds no certificates in PEM: {error}") from error
        made.verify_mode = ssl.CERT_REQUIRED
    return Served(made, cert, key, client_ca)


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise OSError(f"{file} cannot be read: {error.strerror}") from error
