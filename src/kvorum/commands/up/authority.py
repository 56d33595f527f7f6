"""The cluster's CA, which signs certificates only for members."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from kvorum.commands.up.tokens import HASH_BYTES
from kvorum.common.net.tls.selfsigned import PEM, PURPOSES, names, private, unsigned, usage

AUTHORITY_LIFE: Final = timedelta(days=365 * 20)
"""Longer than most clusters live, because a new CA requires new certificates on all machines."""
MEMBER_LIFE: Final = timedelta(days=365)
SPARE_LIFE: Final = MEMBER_LIFE / 3
"""A certificate is renewed this long before it expires. If the renewal fails, there are four months
to notice."""
_LATE_CLOCK: Final = timedelta(hours=1)
"""How far the clocks of other machines may be behind."""
_KEY_IDENTIFIER: Final = x509.SubjectKeyIdentifier.oid
_CERTIFICATE: Final = "-----BEGIN CERTIFICATE-----"


class Authority(NamedTuple):
    """The CA that signs the certificates of a cluster's members."""

    certificate: str
    """PEM."""
    key: str
    """PEM. If the CA's certificate was reissued, the cluster's first one follows the key."""

    @property
    def private_key(self) -> str:
        """It is the same on all machines, whether or not they have the reissued certificate."""
        return self.key.partition(_CERTIFICATE)[0]

    @property
    def first_certificate(self) -> str:
        """The cluster's original CA certificate. Join tokens contain its hash."""
        _, begin, rest = self.key.partition(_CERTIFICATE)
        return begin + rest or self.certificate


def make_authority(key: ec.EllipticCurvePrivateKey | None = None) -> Authority:
    """Create a CA for a new cluster, by default with a random key."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    begin, end = _lifetime(AUTHORITY_LIFE)
    return Authority(_sign_own(_name("Kvorum cluster"), key, begin, end), private(key).decode())


def completed(authority: Authority) -> Authority:
    """Return the CA with a certificate that strict clients accept.

    Earlier versions left out the key identifiers. The new certificate has the same name, key and
    expiry date, so clients that trust either one accept the members' certificates.
    """
    present = x509.load_pem_x509_certificate(authority.certificate.encode())
    if any(extension.oid == _KEY_IDENTIFIER for extension in present.extensions):
        return authority
    begin, end = present.not_valid_before_utc, present.not_valid_after_utc
    made = _sign_own(present.subject, _key(authority), begin, end)
    return Authority(made, authority.private_key + authority.first_certificate)


def _sign_own(
    name: x509.Name, key: ec.EllipticCurvePrivateKey, begin: datetime, end: datetime
) -> str:
    made = (
        unsigned(name, name, key.public_key(), key, begin=begin, end=end)
        # It signs certificates of members, not of other CAs.
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage("key_cert_sign", "crl_sign"), critical=True)
        .sign(key, hashes.SHA256())
    )
    return made.public_bytes(PEM).decode()


def _key(authority: Authority) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(authority.key.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey), "this module creates all CAs"
    return key


def issue(authority: Authority, name: str, hosts: Iterable[str]) -> str:
    """Return a certificate for a member with these hosts, followed by its key.

    The CA's first certificate is between the two, so that the member sends it to clients. A joining
    machine needs this certificate, because it knows only the certificate's hash.
    """
    signer = x509.load_pem_x509_certificate(authority.certificate.encode())
    signing = _key(authority)
    key = ec.generate_private_key(ec.SECP256R1())
    begin, end = _lifetime(MEMBER_LIFE)
    made = (
        unsigned(_name(name), signer.subject, key.public_key(), signing, begin=begin, end=end)
        .add_extension(names(hosts), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage("digital_signature"), critical=True)
        .add_extension(PURPOSES, critical=False)
        .sign(signing, hashes.SHA256())
    )
    return made.public_bytes(PEM).decode() + authority.first_certificate + private(key).decode()


def renewal(certificate: str) -> datetime:
    """Return when a member's certificate must be renewed."""
    return x509.load_pem_x509_certificate(certificate.encode()).not_valid_after_utc - SPARE_LIFE


def hash_of(certificate: str) -> bytes:
    """Return the hash by which join tokens identify a CA."""
    found = x509.load_pem_x509_certificate(certificate.encode())
    return found.fingerprint(hashes.SHA256())[:HASH_BYTES]


def is_whole(authority: Authority, known_by: bytes) -> bool:
    """Whether the CA has this hash, and its private key matches its certificates. Raises ValueError
    if the contents are not a CA."""
    key = serialization.load_pem_private_key(authority.key.encode(), None).public_key()
    certificates = (authority.certificate, authority.first_certificate)
    are_its_own = all(
        x509.load_pem_x509_certificate(one.encode()).public_key() == key for one in certificates
    )
    return are_its_own and hash_of(authority.first_certificate) == known_by


def _lifetime(life: timedelta) -> tuple[datetime, datetime]:
    now = datetime.now(UTC)
    return now - _LATE_CLOCK, now + life


def _name(common: str) -> x509.Name:
    # X.509 limits names to 64 characters.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common[:64])])
