"""The certificate that is generated for the bundled servers, as meshq's clients verify it."""

import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from meshq.kube.secrets.generate import GENERATORS
from meshq.runtime.tls import ReloadingTlsContext, ServerTlsFiles, load_server_files


def shake_hands(client_context: ssl.SSLContext, secret: Path, host: str) -> None:
    client_context.verify_flags |= ssl.VERIFY_X509_STRICT  # as in `ssl.create_default_context`
    server_context = load_server_files(ServerTlsFiles(secret / "tls.crt", secret / "tls.key")).context
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname=host)
    for side in (client, server_context.wrap_bio(to_server, to_client, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def test_client_trusts_bundled_servers_once_their_ca_appears_in_its_directory(tmp_path: Path) -> None:
    secret, trusted = tmp_path / "secret", tmp_path / "trusted"
    secret.mkdir()
    trusted.mkdir()
    for name, text in GENERATORS["meshq-tls"]("infra").items():
        (secret / name).write_text(text)
    get_context = ReloadingTlsContext((trusted, None, None))
    assert get_context().get_ca_certs() == []
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(get_context(), secret, "meshq-redis.infra")

    (trusted / "another.crt").write_text(GENERATORS["meshq-tls"]("infra")["ca.crt"])
    (trusted / "bundled.crt").symlink_to(secret / "ca.crt")

    pods = ("meshq-redis-2.infra", "meshq-rabbitmq-6.meshq-rabbitmq-nodes")
    for host in ("meshq-redis.infra", "meshq-rabbitmq.infra", *pods, "localhost"):
        shake_hands(get_context(), secret, host)
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        shake_hands(get_context(), secret, "meshq-rabbitmq.tenant")
