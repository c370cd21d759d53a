"""The webhook's own certificates: one authority shared by all replicas, which signs a certificate for each.

The API server trusts the authorities listed in the webhook's registration. A new authority is listed long before it
signs anything, and an old one until it expires, so no replica ever presents a certificate that is not trusted.
"""

import re
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import NamedTuple, cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

AUTHORITY_LIFE = timedelta(days=730)
LIFE = timedelta(days=90)
SKEW = timedelta(hours=1)
"""How far an API server's clock may lag. Certificates are backdated by this much."""
KNOWN = timedelta(hours=1)
"""The time within which every API server has read a changed registration."""


class Pem(NamedTuple):
    cert: bytes
    key: bytes


class Issued(NamedTuple):
    cert: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> Pem:
        pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
        key = self.key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
        return Pem(self.cert.public_bytes(pem), key)

    @property
    def made_at(self) -> datetime:
        return self.cert.not_valid_before_utc + SKEW

    def is_old(self, now: datetime) -> bool:
        """Whether less than a third of its lifetime is left, so that it is due for renewal."""
        end = self.cert.not_valid_after_utc
        return now > end - (end - self.made_at) / 3


def authorities(found: Sequence[Issued], now: datetime) -> list[Issued]:
    """The unexpired authorities in `found`, plus a new one if the last is due for renewal. The newest comes last."""
    alive = [each for each in found if each.cert.not_valid_after_utc > now]
    if not alive or alive[-1].is_old(now):
        alive.append(_issue(f"meshq webhook {now:%Y-%m-%d}", now, AUTHORITY_LIFE))
    return alive


def signer(found: Sequence[Issued], now: datetime) -> Issued:
    """The newest authority that every API server knows."""
    return next((each for each in reversed(found) if now >= each.made_at + KNOWN), found[0])


def certificate(authority: Issued, host: str, now: datetime) -> Issued:
    """A server certificate for `host`."""
    return _issue(host, now, LIFE, authority)


def life(cert: bytes) -> tuple[datetime, datetime]:
    """The validity period of the first certificate in a PEM file. Raises ValueError."""
    found = x509.load_pem_x509_certificate(cert)
    return found.not_valid_before_utc, found.not_valid_after_utc


def _issue(name: str, now: datetime, life: timedelta, by: Issued | None = None) -> Issued:
    """Issues a self-signed authority if `by` is None."""
    key = ec.generate_private_key(ec.SECP256R1())
    signing = key if by is None else by.key
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])
    made = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if by is None else by.cert.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - SKEW)
        .not_valid_after(now + life if by is None else min(now + life, by.cert.not_valid_after_utc))
        .add_extension(x509.BasicConstraints(ca=by is None, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signing.public_key()), critical=False)
    )
    if by is not None:
        made = made.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        made = made.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    return Issued(made.sign(signing, hashes.SHA256()), key)


# --- as PEM -----------------------------------------------------------------------------------------------------------------

CERTS, KEYS = "ca.crt", "ca.key"


def in_secret(found: Sequence[Issued]) -> dict[str, bytes]:
    """The authorities as values of the Secret."""
    pairs = [each.pem for each in found]
    return {CERTS: b"".join(pair.cert for pair in pairs), KEYS: b"".join(pair.key for pair in pairs)}


def from_secret(values: Mapping[str, bytes]) -> list[Issued]:
    """[] if the Secret is empty or holds something else."""
    keys = re.findall(rb"-----BEGIN .*?-----END [A-Z ]+-----\n", values.get(KEYS, b""), re.DOTALL)
    try:
        certs = x509.load_pem_x509_certificates(values.get(CERTS, b""))
        return [
            Issued(cert, cast(ec.EllipticCurvePrivateKey, serialization.load_pem_private_key(key, None)))
            for cert, key in zip(certs, keys, strict=True)
        ]
    except ValueError:
        return []
