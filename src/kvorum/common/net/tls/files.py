"""Read certificates, keys and revocation lists. Where possible, errors have the same text as in
Go's TLS library, which etcd's users know."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from kvorum.common.net.tls.pem import PemBlock, read_pem
from kvorum.common.net.tls.rules import BadCredentials

_PEM: Final = b"-----BEGIN "

_PIPE_BYTES: Final = 1 << 16
"""Capacity of a pipe without a reader."""

_PAIR_FAULTS: Final = {
    "KEY_VALUES_MISMATCH": "tls: private key does not match public key",
    "KEY_TYPE_MISMATCH": "tls: private key type does not match public key type",
    "EE_KEY_TOO_SMALL": "the key is too short: RSA keys need at least 2048 bits",
    "CA_MD_TOO_WEAK": "the signature uses an insecure hash, such as SHA-1: renew the certificate",
}


def fingerprint(path: str) -> tuple[int, ...]:
    """Return numbers that change whenever the file does, or an empty tuple if the file does not
    exist."""
    try:
        found = os.stat(path)
    except OSError:
        return ()
    # A replaced file can have the same size and modification time, but not the same inode and
    # ctime.
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def load_pair(context: ssl.SSLContext, cert_file: str, key_file: str) -> None:
    """Make connections of ``context`` present this certificate. Raises BadCredentials."""
    if _PEM not in _read(cert_file):
        raise BadCredentials(f"{cert_file}: tls: failed to find any PEM data in certificate input")
    key = _read(key_file)
    if _PEM not in key:
        raise BadCredentials(f"{key_file}: tls: failed to find any PEM data in key input")
    if b"ENCRYPTED" in key:
        raise BadCredentials(
            f"{key_file}: the key has a password. Remove it: openssl pkey -in {key_file} -out"
            " NEW_FILE"
        )
    try:
        _load_chain(context, cert_file, key_file)
    except (OSError, ValueError) as error:
        if _reason(error) in _PAIR_FAULTS:
            raise BadCredentials(
                f"{cert_file}, {key_file}: {_PAIR_FAULTS[_reason(error)]}"
            ) from error
        _load_odd_pair(context, cert_file, key_file)


def _load_odd_pair(context: ssl.SSLContext, cert_file: str, key_file: str) -> None:
    """Convert a pair that OpenSSL could not read to a form that it can read."""
    chain = _blocks(cert_file, "certificate", lambda label: label == "CERTIFICATE")
    keys = _blocks(key_file, "key", lambda label: label.endswith("PRIVATE KEY"))
    cert, key = b"".join(block.text for block in chain), keys[0].text
    if max(len(cert), len(key)) > _PIPE_BYTES:
        raise BadCredentials(f"{cert_file}, {key_file}: each must have at most {_PIPE_BYTES} bytes")
    try:
        with _as_file(cert) as cert_path, _as_file(key) as key_path:
            _load_chain(context, cert_path, key_path)
    except (OSError, ValueError) as error:
        _trust_all(
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), cert_file, chain
        )  # Is one of the certificates malformed?
        text = _PAIR_FAULTS.get(_reason(error), "tls: failed to parse private key")
        raise BadCredentials(f"{key_file}: {text}") from error


def _load_chain(context: ssl.SSLContext, cert_path: str, key_path: str) -> None:
    # With an empty password, OpenSSL fails immediately instead of asking for one on the terminal.
    context.load_cert_chain(cert_path, key_path, password="")


def _reason(error: Exception) -> str:
    return getattr(error, "reason", None) or str(error)


def _blocks(path: str, kind: str, is_wanted: Callable[[str], bool]) -> list[PemBlock]:
    """Return the blocks of one kind in a file. Raises BadCredentials if there are none."""
    pem = read_pem(_read(path))
    found = [block for block in pem.blocks if is_wanted(block.label)]
    if pem.is_cut:
        raise BadCredentials(f"{path}: tls: incomplete PEM data: {pem.fault}")
    if not found:
        others = ", ".join(block.label for block in pem.blocks)
        why = pem.fault or f"it contains only {others}"
        raise BadCredentials(f"{path}: tls: failed to find {kind} PEM data in {kind} input: {why}")
    return found


@contextmanager
def _as_file(text: bytes) -> Iterator[str]:
    """Yield a path from which OpenSSL can read this text once. A private key must not be written to
    disk for this. Raises OSError on Windows, where pipes have no such path."""
    if os.name == "nt":
        raise OSError("cannot pass a pipe to OpenSSL")
    reading, writing = os.pipe()
    try:
        with open(writing, "wb") as file:
            file.write(text)
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)


def trust(context: ssl.SSLContext, ca_file: str) -> None:
    """Make connections of ``context`` accept certificates that are in this file, or signed by a CA
    in it. Raises BadCredentials."""
    if _PEM not in _read(ca_file):
        raise BadCredentials(f"{ca_file}: the file does not contain a certificate in PEM format")
    try:
        context.load_verify_locations(ca_file)
    except OSError:
        found = _blocks(ca_file, "certificate", lambda label: label == "CERTIFICATE")
        _trust_all(context, ca_file, found)


def _trust_all(context: ssl.SSLContext, path: str, certificates: Iterable[PemBlock]) -> None:
    for number, certificate in enumerate(certificates, 1):
        try:
            context.load_verify_locations(cadata=certificate.data)
        except (OSError, ValueError) as error:
            text = f"{path}: x509: malformed certificate: number {number} in this file"
            raise BadCredentials(text) from error


def read_revoked(path: str) -> frozenset[int]:
    """Return the serial numbers in a revocation list in DER format, which etcd requires, or in all
    lists of a PEM file. Raises BadCredentials.

    As in etcd, the list's issuer and age are not checked, so that a list that was not renewed in
    time does not lock out everyone.
    """
    from cryptography import x509  # this takes longer to import than most of a member's start

    data = _read(path)
    lists = [data]
    try:
        if _PEM in data:
            lists = [block.data for block in read_pem(data).blocks if block.label == "X509 CRL"]
            if not lists:
                raise ValueError("the PEM data does not contain a revocation list")
        parsed = [x509.load_der_x509_crl(listed) for listed in lists]
        return frozenset(entry.serial_number for listed in parsed for entry in listed)
    except ValueError as error:
        raise BadCredentials(f"{path}: x509: malformed crl: {error}") from error


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise BadCredentials(f"open {path}: {(error.strerror or str(error)).lower()}") from error
