"""Read certificates, keys and revocation lists. Where possible, errors have the same text as in
Go's TLS library, which etcd's users know."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from kvorum._wire.net.tls.config import TlsConfigError
from kvorum._wire.net.tls.pem import PemBlock, parse_pem
from kvorum._wire.net.tls.ssl_contexts import UnpatchedSslContext

_PEM_MARKER: Final = b"-----BEGIN "

_PIPE_BYTES: Final = 1 << 16
"""Capacity of a pipe without a reader."""

_KEY_PAIR_ERRORS: Final = {
    "KEY_VALUES_MISMATCH": "tls: private key does not match public key",
    "KEY_TYPE_MISMATCH": "tls: private key type does not match public key type",
    "EE_KEY_TOO_SMALL": "the key is too short: RSA keys need at least 2048 bits",
    "CA_MD_TOO_WEAK": "the signature uses an insecure hash, such as SHA-1: renew the certificate",
}


def stat_fingerprint(path: str) -> tuple[int, ...]:
    """Return numbers that change whenever the file does, or an empty tuple if the file does not
    exist."""
    try:
        stat = os.stat(path)
    except OSError:
        return ()
    # A replaced file can have the same size and modification time, but not the same inode and
    # ctime.
    return stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns


def load_key_pair(context: ssl.SSLContext, cert_file: str, key_file: str) -> None:
    """Make connections of ``context`` present this certificate. Raises TlsConfigError."""
    if _PEM_MARKER not in _read_file(cert_file):
        raise TlsConfigError(f"{cert_file}: tls: failed to find any PEM data in certificate input")
    key = _read_file(key_file)
    if _PEM_MARKER not in key:
        raise TlsConfigError(f"{key_file}: tls: failed to find any PEM data in key input")
    if b"ENCRYPTED" in key:
        raise TlsConfigError(
            f"{key_file}: the key has a password. Remove it: openssl pkey -in {key_file} -out"
            " NEW_FILE"
        )
    try:
        _load_cert_chain(context, cert_file, key_file)
    except (OSError, ValueError) as error:
        if _get_error_reason(error) in _KEY_PAIR_ERRORS:
            raise TlsConfigError(
                f"{cert_file}, {key_file}: {_KEY_PAIR_ERRORS[_get_error_reason(error)]}"
            ) from error
        _load_reencoded_key_pair(context, cert_file, key_file)


def _load_reencoded_key_pair(context: ssl.SSLContext, cert_file: str, key_file: str) -> None:
    """Convert a pair that OpenSSL could not read to a form that it can read."""
    chain = _read_pem_blocks(cert_file, "certificate", lambda label: label == "CERTIFICATE")
    keys = _read_pem_blocks(key_file, "key", lambda label: label.endswith("PRIVATE KEY"))
    cert, key = b"".join(block.encoded for block in chain), keys[0].encoded
    if max(len(cert), len(key)) > _PIPE_BYTES:
        raise TlsConfigError(f"{cert_file}, {key_file}: each must have at most {_PIPE_BYTES} bytes")
    try:
        with _expose_as_pipe_path(cert) as cert_path, _expose_as_pipe_path(key) as key_path:
            _load_cert_chain(context, cert_path, key_path)
    except (OSError, ValueError) as error:
        # This fails if one of the certificates is malformed.
        _trust_certificates(UnpatchedSslContext(ssl.PROTOCOL_TLS_CLIENT), cert_file, chain)
        text = _KEY_PAIR_ERRORS.get(_get_error_reason(error), "tls: failed to parse private key")
        raise TlsConfigError(f"{key_file}: {text}") from error


def _load_cert_chain(context: ssl.SSLContext, cert_path: str, key_path: str) -> None:
    # With an empty password, OpenSSL fails immediately instead of asking for one on the terminal.
    context.load_cert_chain(cert_path, key_path, password="")


def _get_error_reason(error: Exception) -> str:
    return getattr(error, "reason", None) or str(error)


def _read_pem_blocks(path: str, kind: str, matches_label: Callable[[str], bool]) -> list[PemBlock]:
    """Return the blocks of one kind in a file. Raises TlsConfigError if there are none."""
    pem = parse_pem(_read_file(path))
    blocks = [block for block in pem.blocks if matches_label(block.label)]
    if pem.is_truncated:
        raise TlsConfigError(f"{path}: tls: incomplete PEM data: {pem.error}")
    if not blocks:
        labels = ", ".join(block.label for block in pem.blocks)
        reason = pem.error or f"it contains only {labels}"
        raise TlsConfigError(
            f"{path}: tls: failed to find {kind} PEM data in {kind} input: {reason}"
        )
    return blocks


@contextmanager
def _expose_as_pipe_path(text: bytes) -> Iterator[str]:
    """Yield a path from which OpenSSL can read this text once. A private key must not be written to
    disk for this. Raises OSError on Windows, where pipes have no such path."""
    if os.name == "nt":
        raise OSError("cannot pass a pipe to OpenSSL")
    read_fd, write_fd = os.pipe()
    try:
        with open(write_fd, "wb") as file:
            file.write(text)
        yield f"/dev/fd/{read_fd}"
    finally:
        os.close(read_fd)


def load_trusted_cas(context: ssl.SSLContext, ca_file: str) -> None:
    """Make connections of ``context`` accept certificates that are in this file, or signed by a CA
    in it. Raises TlsConfigError."""
    if _PEM_MARKER not in _read_file(ca_file):
        raise TlsConfigError(f"{ca_file}: the file does not contain a certificate in PEM format")
    try:
        context.load_verify_locations(ca_file)
    except OSError:
        blocks = _read_pem_blocks(ca_file, "certificate", lambda label: label == "CERTIFICATE")
        _trust_certificates(context, ca_file, blocks)


def _trust_certificates(
    context: ssl.SSLContext, path: str, certificates: Iterable[PemBlock]
) -> None:
    for number, certificate in enumerate(certificates, 1):
        try:
            context.load_verify_locations(cadata=certificate.data)
        except (OSError, ValueError) as error:
            text = f"{path}: x509: malformed certificate: number {number} in this file"
            raise TlsConfigError(text) from error


def read_revoked_serials(path: str) -> frozenset[int]:
    """Return the serial numbers in a revocation list in DER format, which etcd requires, or in all
    lists of a PEM file. Raises TlsConfigError.

    As in etcd, the list's issuer and age are not checked, so that a list that was not renewed in
    time does not lock out everyone.
    """
    from cryptography import x509  # this takes longer to import than most of a member's start

    data = _read_file(path)
    crls = [data]
    try:
        if _PEM_MARKER in data:
            crls = [block.data for block in parse_pem(data).blocks if block.label == "X509 CRL"]
            if not crls:
                raise ValueError("the PEM data does not contain a revocation list")
        parsed = [x509.load_der_x509_crl(crl) for crl in crls]
        return frozenset(entry.serial_number for crl in parsed for entry in crl)
    except (ValueError, x509.InvalidVersion) as error:
        raise TlsConfigError(f"{path}: x509: malformed crl: {error}") from error


def _read_file(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise TlsConfigError(f"open {path}: {(error.strerror or str(error)).lower()}") from error
    if "-----BEGIN ".encode("utf-16-le") in data:
        raise TlsConfigError(f"{path}: the file is UTF-16 text. Save it as UTF-8")
    # Not only at the start, because a chain is often several files joined together.
    return data.replace("\ufeff-----BEGIN ".encode(), b"-----BEGIN ")
