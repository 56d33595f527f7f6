"""A certificate authority that issues certificate files for tests."""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum._wire.net.tls.self_signed import build_key_usage, create_certificate_builder

PEM = serialization.Encoding.PEM
DER = serialization.Encoding.DER
SERVER_AND_CLIENT_AUTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
LOCAL_HOSTS = ("localhost", "127.0.0.1")


class CertKeyPair(NamedTuple):
    """Paths to a certificate and its private key."""

    cert: str
    key: str
    serial: int


def _make_x509_name(common_name: str) -> x509.Name:
    attributes = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, "test")]
    if common_name:
        attributes.append(x509.NameAttribute(NameOID.COMMON_NAME, common_name))
    return x509.Name(attributes)


def write_atomically(path: str, content: bytes) -> None:
    """Replace a file atomically, as certificate rotation tools do."""
    Path(f"{path}.new").write_bytes(content)
    os.replace(f"{path}.new", path)


def replace_cert_files(old: CertKeyPair, new: CertKeyPair) -> None:
    """Overwrite the old certificate and key files with the new ones."""
    write_atomically(old.key, Path(new.key).read_bytes())
    write_atomically(old.cert, Path(new.cert).read_bytes())


class CertificateAuthority:
    """A test CA. ``ca_file`` is the path to its certificate."""

    def __init__(
        self, directory: Path, name: str = "ca", *, parent: CertificateAuthority | None = None
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.name = _make_x509_name(name)
        self.key = ec.generate_private_key(ec.SECP256R1())
        signer = parent or self
        self.certificate = (
            _make_cert_builder(self.key, name, signer)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(build_key_usage("key_cert_sign", "crl_sign"), critical=True)
            .sign(signer.key, hashes.SHA256())
        )
        self.pem = self.certificate.public_bytes(PEM)
        self.ca_file = str(directory / f"{name}.pem")
        write_atomically(self.ca_file, self.pem)

    def issue(
        self,
        name: str = "",
        hosts: Iterable[str] = LOCAL_HOSTS,
        *,
        file: str = "",
        age: int = 20,
        days: int = 30,
        purposes: Sequence[x509.ObjectIdentifier] = SERVER_AND_CLIENT_AUTH,
        chain: bytes = b"",
    ) -> CertKeyPair:
        """Issue a certificate and key, and save them. The file names are based on ``file``, which
        defaults to the common name.

        The validity period starts ``age`` days ago and lasts ``days`` days. ``chain`` is appended
        to the certificate file.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _make_cert_builder(key, name, self, age=age, days=days)
        builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        alt_names = [_make_subject_alt_name(host) for host in hosts]
        if alt_names:
            builder = builder.add_extension(x509.SubjectAlternativeName(alt_names), critical=False)
        certificate = builder.sign(self.key, hashes.SHA256())
        return self._save_cert_and_key(file or name or "server", certificate, key, chain)

    def export_ca_cert_and_key(self) -> CertKeyPair:
        """Save the CA's own certificate and key, for use as a client certificate."""
        return self._save_cert_and_key("own", self.certificate, self.key, b"")

    def _save_cert_and_key(
        self,
        file: str,
        certificate: x509.Certificate,
        key: ec.EllipticCurvePrivateKey,
        chain: bytes,
    ) -> CertKeyPair:
        cert_path, key_path = (
            str(self.directory / f"{file}.{extension}") for extension in ("crt", "key")
        )
        no_encryption = serialization.NoEncryption()
        write_atomically(
            key_path, key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, no_encryption)
        )
        write_atomically(cert_path, certificate.public_bytes(PEM) + chain)
        return CertKeyPair(cert_path, key_path, certificate.serial_number)

    def make_crl(self, *serials: int, encoding: serialization.Encoding = DER) -> bytes:
        """Return a certificate revocation list that contains ``serials``."""
        now = datetime.now(UTC)
        builder = x509.CertificateRevocationListBuilder().issuer_name(self.name)
        builder = builder.last_update(now).next_update(now + timedelta(days=1))
        for serial in serials:
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now)
            builder = builder.add_revoked_certificate(entry.build())
        return builder.sign(self.key, hashes.SHA256()).public_bytes(encoding)


def _make_cert_builder(
    key: ec.EllipticCurvePrivateKey,
    name: str,
    signer: CertificateAuthority,
    *,
    age: int = 20,
    days: int = 30,
) -> x509.CertificateBuilder:
    not_before = datetime.now(UTC) - timedelta(days=age)
    not_after = not_before + timedelta(days=days)
    return create_certificate_builder(
        _make_x509_name(name),
        signer.name,
        key.public_key(),
        signer.key,
        not_before=not_before,
        not_after=not_after,
    )


def _make_subject_alt_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
