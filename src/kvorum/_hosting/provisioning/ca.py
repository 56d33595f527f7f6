"""The cluster's CA, which signs certificates only for members."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from kvorum._hosting.provisioning.join_token import HASH_BYTES
from kvorum._wire.net.tls.self_signed import (
    EXTENDED_KEY_USAGE,
    PEM,
    build_key_usage,
    build_subject_alt_names,
    create_certificate_builder,
    encode_private_key,
)

CA_VALIDITY: Final = timedelta(days=365 * 20)
"""Longer than most clusters live, because a new CA requires new certificates on all machines."""
MEMBER_CERT_VALIDITY: Final = timedelta(days=365)
RENEWAL_MARGIN: Final = MEMBER_CERT_VALIDITY / 3
"""A certificate is renewed this long before it expires. If the renewal fails, there are four months
to notice."""
_MAX_CLOCK_SKEW: Final = timedelta(hours=1)
"""How far the clocks of other machines may be behind."""
_ALWAYS: Final = datetime(1969, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""The end stands for no expiry (RFC 5280, section 4.1.2.5)."""


class CertificateAuthority(NamedTuple):
    """The CA that signs the certificates of a cluster's members."""

    certificate: str
    """PEM. The certificates of other trusted CAs may follow."""
    key: str
    """PEM."""


def create_ca(key: ec.EllipticCurvePrivateKey | None = None) -> CertificateAuthority:
    """Create a CA for a new cluster, by default with a random key. With a given key, neither it
    nor its members' certificates depend on a clock. Whoever has the secret that the key comes from
    can issue new ones anyway."""
    begin, end = _compute_validity_period(CA_VALIDITY) if key is None else _ALWAYS
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = _make_x509_name("Kvorum cluster")
    certificate = (
        create_certificate_builder(
            name, name, key.public_key(), key, not_before=begin, not_after=end
        )
        # It signs certificates of members, not of other CAs.
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(build_key_usage("key_cert_sign", "crl_sign"), critical=True)
        .sign(key, hashes.SHA256())
    )
    return CertificateAuthority(
        certificate.public_bytes(PEM).decode(), encode_private_key(key).decode()
    )


def _load_ca_key(ca: CertificateAuthority) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(ca.key.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey), "this module creates all CAs"
    return key


def issue_member_certificate(ca: CertificateAuthority, name: str, hosts: Iterable[str]) -> str:
    """Return a certificate for a member with these hosts, followed by its key.

    The CA's certificate is between the two, so that the member sends it to clients. A
    joining machine needs this certificate, because it knows only the certificate's hash.
    """
    ca_certificate = x509.load_pem_x509_certificate(ca.certificate.encode())
    ca_key = _load_ca_key(ca)
    key = ec.generate_private_key(ec.SECP256R1())
    is_timeless = ca_certificate.not_valid_after_utc == _ALWAYS[1]
    begin, end = _ALWAYS if is_timeless else _compute_validity_period(MEMBER_CERT_VALIDITY)
    certificate = (
        create_certificate_builder(
            _make_x509_name(name),
            ca_certificate.subject,
            key.public_key(),
            ca_key,
            not_before=begin,
            not_after=end,
        )
        .add_extension(build_subject_alt_names(hosts), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(build_key_usage("digital_signature"), critical=True)
        .add_extension(EXTENDED_KEY_USAGE, critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    chain = certificate.public_bytes(PEM) + ca_certificate.public_bytes(PEM)
    return (chain + encode_private_key(key)).decode()


def get_renewal_time(certificate: str) -> datetime:
    """Return when a member's certificate must be renewed."""
    return x509.load_pem_x509_certificate(certificate.encode()).not_valid_after_utc - RENEWAL_MARGIN


def compute_ca_hash(certificate: str) -> bytes:
    """Return the hash by which join tokens identify a CA."""
    parsed = x509.load_pem_x509_certificate(certificate.encode())
    return parsed.fingerprint(hashes.SHA256())[:HASH_BYTES]


def is_valid_ca(ca: CertificateAuthority, expected_hash: bytes) -> bool:
    """Whether the CA has this hash, and its private key matches its certificate. Raises ValueError
    if the contents are not a CA."""
    key = serialization.load_pem_private_key(ca.key.encode(), None).public_key()
    keys_match = x509.load_pem_x509_certificate(ca.certificate.encode()).public_key() == key
    return keys_match and compute_ca_hash(ca.certificate) == expected_hash


def _compute_validity_period(validity: timedelta) -> tuple[datetime, datetime]:
    now = datetime.now(UTC)
    return now - _MAX_CLOCK_SKEW, now + validity


def _make_x509_name(common_name: str) -> x509.Name:
    # X.509 limits names to 64 characters.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])])
