"""An authority that signs certificates for tests, as files."""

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

from kvorum.common.net.tls.selfsigned import unsigned, usage

PEM = serialization.Encoding.PEM
DER = serialization.Encoding.DER
BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
LOCAL = ("localhost", "127.0.0.1")


class Pair(NamedTuple):
    """The files of a certificate and its key."""

    cert: str
    key: str
    serial: int


def _name(common: str) -> x509.Name:
    parts = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, "test")]
    if common:
        parts.append(x509.NameAttribute(NameOID.COMMON_NAME, common))
    return x509.Name(parts)


def put(path: str, content: bytes) -> None:
    """Replace a file in one step, as careful tools do."""
    Path(f"{path}.new").write_bytes(content)
    os.replace(f"{path}.new", path)


def replace(old: Pair, new: Pair) -> None:
    """Put another certificate and its key where the old ones are."""
    put(old.key, Path(new.key).read_bytes())
    put(old.cert, Path(new.cert).read_bytes())


class Authority:
    """``ca`` is the file of its own certificate."""

    def __init__(self, folder: Path, name: str = "ca", *, parent: Authority | None = None) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.name = _name(name)
        self.key = ec.generate_private_key(ec.SECP256R1())
        signer = parent or self
        self.certificate = (
            _builder(self.key, name, signer)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(usage("key_cert_sign", "crl_sign"), critical=True)
            .sign(signer.key, hashes.SHA256())
        )
        self.pem = self.certificate.public_bytes(PEM)
        self.ca = str(folder / f"{name}.pem")
        put(self.ca, self.pem)

    def issue(
        self,
        name: str = "",
        hosts: Iterable[str] = LOCAL,
        *,
        file: str = "",
        age: int = 20,
        days: int = 30,
        purposes: Sequence[x509.ObjectIdentifier] = BOTH,
        chain: bytes = b"",
    ) -> Pair:
        """A certificate with its key, in files called ``file``, or else after its common name.
        ``age`` is in days, as is its whole life. ``chain`` is sent along."""
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(key, name, self, age=age, days=days)
        builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        alternatives = [_alternative(host) for host in hosts]
        if alternatives:
            builder = builder.add_extension(
                x509.SubjectAlternativeName(alternatives), critical=False
            )
        made = builder.sign(self.key, hashes.SHA256())
        return self._save(file or name or "server", made, key, chain)

    def own(self) -> Pair:
        """The authority's own certificate, as if it were that of a client."""
        return self._save("own", self.certificate, self.key, b"")

    def _save(
        self, file: str, made: x509.Certificate, key: ec.EllipticCurvePrivateKey, chain: bytes
    ) -> Pair:
        cert, private = (str(self.folder / f"{file}.{end}") for end in ("crt", "key"))
        plain = serialization.NoEncryption()
        put(private, key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, plain))
        put(cert, made.public_bytes(PEM) + chain)
        return Pair(cert, private, made.serial_number)

    def revoke(self, *serials: int, encoding: serialization.Encoding = DER) -> bytes:
        """A revocation list."""
        now = datetime.now(UTC)
        builder = x509.CertificateRevocationListBuilder().issuer_name(self.name)
        builder = builder.last_update(now).next_update(now + timedelta(days=1))
        for serial in serials:
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now)
            builder = builder.add_revoked_certificate(entry.build())
        return builder.sign(self.key, hashes.SHA256()).public_bytes(encoding)


def _builder(
    key: ec.EllipticCurvePrivateKey, name: str, signer: Authority, *, age: int = 20, days: int = 30
) -> x509.CertificateBuilder:
    begin = datetime.now(UTC) - timedelta(days=age)
    end = begin + timedelta(days=days)
    return unsigned(_name(name), signer.name, key.public_key(), signer.key, begin=begin, end=end)


def _alternative(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
