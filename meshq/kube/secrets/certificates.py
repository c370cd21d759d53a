"""Issues the TLS certificates of an installation.

The replicas of a server that the API server calls share a CA, which the API server trusts through a `caBundle`. A new
CA is added well before it signs anything, and an old one stays until it expires, so a replica never presents an
untrusted certificate. The certificate of the bundled RabbitMQ and Redis is long-lived instead.
"""

import re
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import NamedTuple, cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

CA_LIFETIME = timedelta(days=730)
CERTIFICATE_LIFETIME = timedelta(days=90)
BUNDLED_SERVERS_LIFETIME = timedelta(days=3650)
MAX_CLOCK_SKEW = timedelta(hours=1)
"""How far an API server's clock may lag. Certificates are backdated by this much."""
CA_PROPAGATION_DELAY = timedelta(hours=1)
"""Time within which every API server is assumed to have read a changed `caBundle`."""
MAX_COMMON_NAME_CHARS = 64
"""The limit of RFC 5280, appendix A.1."""


class PemPair(NamedTuple):
    """A certificate and its private key, in PEM format."""

    cert: bytes
    key: bytes


class IssuedCertificate(NamedTuple):
    """A certificate and its private key."""

    cert: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> PemPair:
        encoding = serialization.Encoding.PEM
        no_encryption = serialization.NoEncryption()
        key = self.key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, no_encryption)
        return PemPair(self.cert.public_bytes(encoding), key)

    @property
    def issued_at(self) -> datetime:
        return self.cert.not_valid_before_utc + MAX_CLOCK_SKEW

    def is_due_for_renewal(self, now: datetime) -> bool:
        """Return whether less than a third of the certificate's lifetime remains."""
        not_after = self.cert.not_valid_after_utc
        return now > not_after - (not_after - self.issued_at) / 3


def rotate_authorities(authorities: Sequence[IssuedCertificate], now: datetime) -> list[IssuedCertificate]:
    """Return the unexpired CAs, oldest first, plus a new CA if none is left or the newest is due for renewal."""
    unexpired_authorities = [authority for authority in authorities if authority.cert.not_valid_after_utc > now]
    if not unexpired_authorities or unexpired_authorities[-1].is_due_for_renewal(now):
        unexpired_authorities.append(_issue_certificate(f"meshq {now:%Y-%m-%d}", now, CA_LIFETIME))
    return unexpired_authorities


def select_signer(authorities: Sequence[IssuedCertificate], now: datetime) -> IssuedCertificate:
    """Return the newest CA that has propagated to every API server, or the oldest CA if none has."""
    for authority in reversed(authorities):
        if now >= authority.issued_at + CA_PROPAGATION_DELAY:
            return authority
    return authorities[0]


def issue_server_certificate(authority: IssuedCertificate, host: str, now: datetime) -> IssuedCertificate:
    """Issue a server certificate for `host`, signed by `authority`."""
    return _issue_certificate(host, now, CERTIFICATE_LIFETIME, authority, [host])


def issue_bundled_servers_certificate(hosts: Sequence[str], now: datetime) -> dict[str, str]:
    """Return the data of a TLS Secret for `hosts`. The key of its new CA is discarded, so it can sign nothing else."""
    authority = _issue_certificate(f"meshq servers CA {now:%Y-%m-%d %H:%M:%S}", now, BUNDLED_SERVERS_LIFETIME)
    server = _issue_certificate("meshq servers", now, BUNDLED_SERVERS_LIFETIME, authority, hosts).pem
    return {CA_CERT_FIELD: authority.pem.cert.decode(), "tls.crt": server.cert.decode(), "tls.key": server.key.decode()}


def parse_validity(cert: bytes) -> tuple[datetime, datetime]:
    """Return (not before, not after) of the first certificate in PEM data.

    Raises:
        ValueError: The data contains no valid certificate.
    """
    certificate = x509.load_pem_x509_certificate(cert)
    return certificate.not_valid_before_utc, certificate.not_valid_after_utc


def _issue_certificate(
    name: str, now: datetime, lifetime: timedelta, issuer: IssuedCertificate | None = None, hosts: Sequence[str] = ()
) -> IssuedCertificate:
    """Issue a server certificate for `hosts`, or a self-signed CA if `issuer` is None."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:MAX_COMMON_NAME_CHARS])])
    if issuer is None:
        signing_key = key
        issuer_name = subject
        expires_at = now + lifetime
    else:
        signing_key = issuer.key
        issuer_name = issuer.cert.subject
        expires_at = min(now + lifetime, issuer.cert.not_valid_after_utc)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer_name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - MAX_CLOCK_SKEW)
        .not_valid_after(expires_at)
        .add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()), critical=False)
    )
    if issuer is None:  # Python clients reject a CA without this extension (RFC 5280, section 4.2.1.3)
        usage = x509.KeyUsage(
            digital_signature=False,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            key_cert_sign=True,
            crl_sign=False,
            encipher_only=False,
            decipher_only=False,
        )
        builder = builder.add_extension(usage, critical=True)
    else:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, hosts)), critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    return IssuedCertificate(builder.sign(signing_key, hashes.SHA256()), key)


# --- Storage in a Secret ----------------------------------------------------------------------------------------------

CA_CERT_FIELD = "ca.crt"
CA_KEY_FIELD = "ca.key"


def to_secret(authorities: Sequence[IssuedCertificate]) -> dict[str, bytes]:
    """Encode the CAs as the data of a Secret."""
    pairs = [authority.pem for authority in authorities]
    return {CA_CERT_FIELD: b"".join(pair.cert for pair in pairs), CA_KEY_FIELD: b"".join(pair.key for pair in pairs)}


def from_secret(secret_data: Mapping[str, bytes]) -> list[IssuedCertificate]:
    """Decode the CAs from a Secret's data. Return an empty list if the data is missing or invalid."""
    keys = re.findall(rb"-----BEGIN .*?-----END [A-Z ]+-----\n", secret_data.get(CA_KEY_FIELD, b""), re.DOTALL)
    try:
        certs = x509.load_pem_x509_certificates(secret_data.get(CA_CERT_FIELD, b""))
        return [IssuedCertificate(cert, _parse_key(key)) for cert, key in zip(certs, keys, strict=True)]
    except ValueError:
        return []


def _parse_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    return cast(ec.EllipticCurvePrivateKey, serialization.load_pem_private_key(pem, password=None))
