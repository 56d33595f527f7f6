"""Create self-signed certificates for a member (``--auto-tls``). Import this only when needed,
because the library takes longer to load than most of a member's start."""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum._common.log import get_logger
from kvorum._common.private_files import write_gitignore, write_private_file
from kvorum._wire.net.tls.config import TlsConfigError
from kvorum._wire.net.urls import is_ip

PEM: Final = serialization.Encoding.PEM
EXTENDED_KEY_USAGE: Final = x509.ExtendedKeyUsage(
    [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
)
"""A member presents the same certificate for incoming and outgoing connections to other members, so
it must be valid for both purposes."""
_KEY_USAGE_NAMES: Final = (
    "digital_signature",
    "content_commitment",
    "key_encipherment",
    "data_encipherment",
    "key_agreement",
    "key_cert_sign",
    "crl_sign",
    "encipher_only",
    "decipher_only",
)

lg = get_logger()


KeyPairPaths = tuple[str, str]
"""The paths of a certificate and its key."""


def ensure_self_signed_certificate(pair: KeyPairPaths, hosts: Iterable[str], years: int) -> None:
    """Create a certificate for these names and addresses, valid for ``years``, unless one exists.
    An expired certificate is replaced, which etcd leaves to the operator.

    Raises TlsConfigError if the certificate cannot be created or read.
    """
    try:
        if not all(map(os.path.exists, pair)):
            _generate_cert_and_key_files(pair, hosts, years)
        elif _read_certificate_expiry(pair[0]) <= datetime.now(UTC):
            lg.warn("replacing the expired self-signed certificate", path=pair[0])
            _generate_cert_and_key_files(pair, hosts, years)
    except (OSError, OverflowError, ValueError) as error:
        raise TlsConfigError(f"cannot create the certificate {pair[0]}: {error}") from error
    write_gitignore(os.path.dirname(pair[1]), [os.path.basename(path) for path in pair])


def _read_certificate_expiry(path: str) -> datetime:
    with open(path, "rb") as file:
        return x509.load_pem_x509_certificate(file.read()).not_valid_after_utc


def _generate_cert_and_key_files(pair: KeyPairPaths, hosts: Iterable[str], years: int) -> None:
    expiry = datetime.now(UTC) + timedelta(days=365 * years)
    lg.warn("automatically generate certificates", certificate_validity_bound_not_after=str(expiry))
    key = ec.generate_private_key(ec.SECP256R1())
    cert_file, key_file = pair
    # The key comes first: if this is interrupted, the next start finds no complete pair, and
    # creates both again.
    certificate = _build_self_signed_certificate(key, hosts, expiry).public_bytes(PEM)
    for path, content in ((key_file, encode_private_key(key)), (cert_file, certificate)):
        write_private_file(path, content)
        lg.info("created certificate file", path=path)


def _build_self_signed_certificate(
    key: ec.EllipticCurvePrivateKey, hosts: Iterable[str], expiry: datetime
) -> x509.Certificate:
    """Return a certificate that is also a CA, so that clients can be configured to trust it."""
    name = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "etcd")])
    return (
        create_certificate_builder(
            name, name, key.public_key(), key, not_before=datetime.now(UTC), not_after=expiry
        )
        .add_extension(build_subject_alt_names(hosts), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(
            build_key_usage("digital_signature", "key_cert_sign", "crl_sign"), critical=True
        )
        .add_extension(EXTENDED_KEY_USAGE, critical=False)
        .sign(key, hashes.SHA256())
    )


# Shared with the certificates of a cluster's own CA


def create_certificate_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    signer: ec.EllipticCurvePrivateKey,
    *,
    not_before: datetime,
    not_after: datetime,
) -> x509.CertificateBuilder:
    """Return a certificate builder that lacks only the purpose and the signature by ``signer``.

    The certificate has identifiers for both keys, as RFC 5280 requires (sections 4.2.1.1 and
    4.2.1.2). Since Python 3.13, certificates without them are rejected by default.
    """
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(identifier, critical=False)
    )


def build_key_usage(*allowed: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{name: name in allowed for name in _KEY_USAGE_NAMES})


def build_subject_alt_names(hosts: Iterable[str]) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName(
        x509.IPAddress(ipaddress.ip_address(host)) if is_ip(host) else x509.DNSName(host)
        for host in sorted(set(hosts))
    )


def encode_private_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a key in PEM format, without a password."""
    no_encryption = serialization.NoEncryption()
    return key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, no_encryption)
