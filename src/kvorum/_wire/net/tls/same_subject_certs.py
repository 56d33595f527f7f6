"""Accept certificates that look self-signed but are not, because they have the same subject as the
CA that signed them. Go's library issues and accepts such certificates. OpenSSL rejects them without
checking the signature, unless they have an authority key identifier.

So this module checks the signature itself, just before OpenSSL verifies the certificate. If a
trusted CA has signed it, the certificate is added to those that the context trusts. OpenSSL then
checks everything else as usual: the private key, the expiry date, the purpose and the host name.

A certificate that could sign others is never added, because OpenSSL would then trust those, too.
"""

from __future__ import annotations

import ssl
from _ssl import _SSLContext
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from functools import cached_property
from itertools import islice
from typing import Any, Final

MAX_ADDED_CERTIFICATES: Final = 1000
"""Maximum number of certificates that this module adds to a context. After that, the context must
be replaced, which a member does within a second."""
_MAX_INTERMEDIATES: Final = 3
"""Maximum number of intermediate CAs to check. Clients can send more, and each takes time."""
_HANDSHAKE_RECORD: Final = 22
_CERTIFICATE_MESSAGE: Final = 11
"""The record type and the message type for certificates (RFC 8446, section 4)."""
_TO_UTF8_STRING_TAG: Final = bytes.maketrans(b"\x13\x16", b"\x0c\x0c")
"""Converts the ASN.1 tags of PrintableString and IA5String to that of UTF8String."""


class SameSubjectCertVerifier:
    """The certificates added to a context because one of its CAs has signed them. Create this after
    all CAs are loaded."""

    def __init__(self, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._context = context
        self._server_side = server_side
        self._added: set[bytes] = set()
        self._expires_at = datetime.max.replace(tzinfo=UTC)
        # Python documents this callback as being for testing and debugging. It is the only way to
        # see a certificate in time. The base class is used because the standard setter fails if a
        # package has replaced ``ssl.SSLContext``.
        _SSLContext._msg_callback.__set__(context, self._on_tls_message)  # type: ignore[attr-defined]

    @property
    def needs_new_context(self) -> bool:
        """Whether the context must be replaced, because too many certificates were added, or
        because the CA of one has expired."""
        return len(self._added) >= MAX_ADDED_CERTIFICATES or self._expires_at <= datetime.now(UTC)

    def _on_tls_message(self, *event: Any) -> None:
        _, direction, version, record_type, message_type, data = event
        if (direction, record_type, message_type) != (
            "read",
            _HANDSHAKE_RECORD,
            _CERTIFICATE_MESSAGE,
        ):
            return
        try:
            full_chain = _iter_handshake_certificates(
                data, has_extensions=version >= ssl.TLSVersion.TLSv1_3
            )
            chain = list(islice(full_chain, 1 + _MAX_INTERMEDIATES))
            if self._has_same_subject_cert(chain) and chain[0] not in self._added:
                self._trust_if_signed_by_ca(chain)
        # Clients can send anything. Leave data that cannot be parsed here to OpenSSL.
        except Exception:
            return

    def _has_same_subject_cert(self, chain: Sequence[bytes]) -> bool:
        """Whether OpenSSL may mistake one of these for self-signed. This runs in every handshake,
        so it must be fast."""
        identities = list(map(_parse_issuer_subject_key, chain))
        subjects = [subject for _, subject, _ in identities]
        return any(
            issuer == subject
            and key not in self._trusted_cas.get(subject, ())
            and (subject in self._trusted_cas or subjects.count(subject) > 1)
            for issuer, subject, key in identities
        )

    @cached_property
    def _trusted_cas(self) -> dict[bytes, dict[bytes, bytes]]:
        """The trusted CAs by subject, and then by public key."""
        by_subject: dict[bytes, dict[bytes, bytes]] = {}
        for certificate in self._context.get_ca_certs(binary_form=True):
            _, subject, key = _parse_issuer_subject_key(certificate)
            by_subject.setdefault(subject, {})[key] = certificate
        return by_subject

    def _trust_if_signed_by_ca(self, chain: Sequence[bytes]) -> None:
        if len(self._added) >= MAX_ADDED_CERTIFICATES:
            return
        # Importing this takes about 50 ms, and few members ever need it.
        from kvorum._wire.net.tls import chain_verification

        trusted = [
            certificate for group in self._trusted_cas.values() for certificate in group.values()
        ]
        expires_at = chain_verification.find_trusted_chain_expiry(
            chain[0], chain[1:], trusted, is_client_cert=self._server_side
        )
        if expires_at is not None:
            self._context.load_verify_locations(cadata=chain[0])
            self._added.add(chain[0])
            self._expires_at = min(self._expires_at, expires_at)


def _iter_handshake_certificates(message: bytes, *, has_extensions: bool) -> Iterator[bytes]:
    """Yield the certificates in a handshake message, starting with the other side's own (RFC 5246,
    section 7.4.2, and RFC 8446, section 4.4.2)."""
    pos = 4 + has_extensions * (1 + message[4]) + 3
    while pos < len(message):
        end = pos + 3 + int.from_bytes(message[pos : pos + 3])
        yield message[pos + 3 : end]
        pos = end + has_extensions * (2 + int.from_bytes(message[end : end + 2]))


def _parse_issuer_subject_key(certificate: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the issuer, subject and public key of a certificate in DER (RFC 5280, section 4.1).
    Names are normalized so that they are equal if OpenSSL considers them equal: it ignores case and
    string types."""
    pos, _ = _der_content_bounds(certificate, 0)
    pos, _ = _der_content_bounds(certificate, pos)
    # After the optional version: serial number, algorithm, issuer, validity, subject, key.
    if certificate[pos] == 0xA0:
        _, pos = _der_content_bounds(certificate, pos)
    fields = []
    for _ in range(6):
        _, end = _der_content_bounds(certificate, pos)
        fields.append(certificate[pos:end])
        pos = end
    issuer, subject = (
        field.lower().translate(_TO_UTF8_STRING_TAG) for field in (fields[2], fields[4])
    )
    return issuer, subject, fields[5]


def _der_content_bounds(data: bytes, pos: int) -> tuple[int, int]:
    """Return where the content of a DER element starts and ends."""
    size = data[pos + 1]
    pos += 2
    if size & 0x80:
        length_bytes = size & 0x7F
        size = int.from_bytes(data[pos : pos + length_bytes])
        pos += length_bytes
    return pos, pos + size
