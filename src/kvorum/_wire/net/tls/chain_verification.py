"""Check whether a trusted CA has signed a certificate, for the few cases in which OpenSSL does not.
See `same_subject_certs`, which also explains what OpenSSL checks afterwards.

Unusual certificates are rejected: those with name constraints, policies, or unknown critical
extensions.

The verifier of ``cryptography`` cannot do this, because it refuses Ed25519 CAs.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID

_SAFE_HASHES: Final = (hashes.SHA256, hashes.SHA384, hashes.SHA512, type(None))
"""None is for signature algorithms with a built-in hash, such as Ed25519."""
_NETSCAPE_TYPE: Final = x509.ObjectIdentifier("2.16.840.1.113730.1.1")


def find_trusted_chain_expiry(
    certificate: bytes,
    peer_chain: Sequence[bytes],
    trusted: Sequence[bytes],
    *,
    is_client_cert: bool,
) -> datetime | None:
    """Return the time until which a CA in ``trusted`` vouches for the certificate, or None if none
    does or if the certificate could sign others.

    ``peer_chain`` contains the intermediate CAs that came with it. All certificates are in DER.
    Raises various errors if one is malformed.
    """
    leaf = x509.load_der_x509_certificate(certificate)
    if _can_sign_certificates(leaf):
        return None
    purpose = ExtendedKeyUsageOID.CLIENT_AUTH if is_client_cert else ExtendedKeyUsageOID.SERVER_AUTH
    parse = x509.load_der_x509_certificate
    chain = _ChainVerifier(list(map(parse, trusted)), purpose, datetime.now(UTC))
    return chain.find_chain_expiry(leaf, list(map(parse, peer_chain)), 0)


def _can_sign_certificates(leaf: x509.Certificate) -> bool:
    """Whether OpenSSL could treat this as a CA certificate. Version 1 certificates cannot state
    that they are not."""
    if leaf.version != x509.Version.v3:
        return True
    for extension in leaf.extensions:
        value = extension.value
        if isinstance(value, x509.BasicConstraints) and value.ca:
            return True
        if isinstance(value, x509.KeyUsage) and value.key_cert_sign:
            return True
        if extension.oid == _NETSCAPE_TYPE:
            return True
    return False


class _ChainVerifier:
    """Searches for a trusted CA, from a certificate upwards."""

    def __init__(
        self, trusted: list[x509.Certificate], purpose: x509.ObjectIdentifier, now: datetime
    ) -> None:
        self._trusted = trusted
        self._purpose = purpose
        self._now = now

    def find_chain_expiry(
        self, certificate: x509.Certificate, peer_chain: list[x509.Certificate], depth: int
    ) -> datetime | None:
        """Return when the first CA above ``certificate`` expires, or None if its chain does not
        lead to a trusted CA."""
        for issuer in self._trusted:
            if self._is_valid_issuer(issuer, depth) and _has_signed_certificate(
                issuer, certificate
            ):
                return issuer.not_valid_after_utc
        for issuer in peer_chain:
            if self._is_valid_issuer(issuer, depth) and _has_signed_certificate(
                issuer, certificate
            ):
                others = [other for other in peer_chain if other is not issuer]
                expiry = self.find_chain_expiry(issuer, others, depth + 1)
                if expiry is not None:
                    return min(expiry, issuer.not_valid_after_utc)
        return None

    def _is_valid_issuer(self, issuer: x509.Certificate, depth: int) -> bool:
        """Whether this is a CA that allows this number of intermediates below it."""
        if not issuer.not_valid_before_utc <= self._now <= issuer.not_valid_after_utc:
            return False
        is_ca = False
        for extension in issuer.extensions:
            value = extension.value
            if isinstance(value, x509.BasicConstraints):
                limit = value.path_length
                is_ca = value.ca and (limit is None or depth <= limit)
            elif isinstance(value, x509.KeyUsage):
                if not value.key_cert_sign:
                    return False
            elif isinstance(value, x509.ExtendedKeyUsage):
                if not {self._purpose, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE} & {*value}:
                    return False
            elif extension.critical or extension.oid == ExtensionOID.NAME_CONSTRAINTS:
                return False
        return is_ca


def _has_signed_certificate(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    if certificate.issuer != issuer.subject:
        return False
    if not isinstance(certificate.signature_hash_algorithm, _SAFE_HASHES):
        return False
    try:
        certificate.verify_directly_issued_by(issuer)
    except (InvalidSignature, TypeError, ValueError):
        return False
    return True
