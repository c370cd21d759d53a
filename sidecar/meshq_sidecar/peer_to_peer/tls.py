"""TLS 1.3 with an external pre-shared key (RFC 8446, section 2.2), and without certificates."""

import ssl

IS_SUPPORTED = ssl.HAS_PSK
"""False if Python's TLS library was built without pre-shared keys."""
KEY_IDENTITY = "meshq"


def create_session(key: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *, is_server: bool) -> ssl.SSLObject:
    """Return one end of a TLS session, whose handshake succeeds only if the other end has `key`.

    Each session has its own context, because the server's key callback does not identify its connection.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if is_server:
        context.num_tickets = 0
        context.set_psk_server_callback(lambda _identity: key)
    else:
        # A server may ignore the key and present a certificate. Verifying it against the empty trust store fails.
        context.verify_mode = ssl.CERT_REQUIRED
        context.check_hostname = False
        context.set_psk_client_callback(lambda _hint: (KEY_IDENTITY, key))
    return context.wrap_bio(incoming, outgoing, server_side=is_server)
