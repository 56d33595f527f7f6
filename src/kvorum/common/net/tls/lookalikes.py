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

MAX_ADDED: Final = 1000
"""Maximum number of certificates that this module adds to a context. After that, the context must
be replaced, which a member does within a second."""
_MAX_INTERMEDIATES: Final = 3
"""Maximum number of intermediate CAs to check. Clients can send more, and each takes time."""
_HANDSHAKE: Final = 22
_CERTIFICATE: Final = 11
"""The record type and the message type for certificates (RFC 8446, section 4)."""
_ONE_TEXT_TYPE: Final = bytes.maketrans(b"\x13\x16", b"\x0c\x0c")
"""Converts the ASN.1 tags of PrintableString and IA5String to that of UTF8String."""


class Lookalikes:
    """The certificates added to a context because one of its CAs has signed them. Create this after
    all CAs are loaded."""

    def __init__(self, context: ssl.SSLContext, *, of_clients: bool) -> None:
        self._context = context
        self._of_clients = of_clients
        self._added: set[bytes] = set()
        self._end = datetime.max.replace(tzinfo=UTC)
        # Python documents this callback as being for testing and debugging. It is the only way to
        # see a certificate in time. The base class is used because gevent's subclass wraps the
        # callback in code that fails for asyncio's connections.
        _SSLContext._msg_callback.__set__(context, self._look)  # type: ignore[attr-defined]

    @property
    def are_outdated(self) -> bool:
        """Whether the context must be replaced, because too many certificates were added, or
        because the CA of one has expired."""
        return len(self._added) >= MAX_ADDED or self._end <= datetime.now(UTC)

    def _look(self, *event: Any) -> None:
        _, direction, version, kind, message, data = event
        if (direction, kind, message) != ("read", _HANDSHAKE, _CERTIFICATE):
            return
        try:
            all_sent = _sent_certificates(data, has_extensions=version >= ssl.TLSVersion.TLSv1_3)
            sent = list(islice(all_sent, 1 + _MAX_INTERMEDIATES))
            if self._has_lookalike(sent) and sent[0] not in self._added:
                self._judge(sent)
        # Clients can send anything. Leave data that cannot be parsed here to OpenSSL.
        except Exception:
            return

    def _has_lookalike(self, sent: Sequence[bytes]) -> bool:
        """Whether OpenSSL may mistake one of these for self-signed. This runs in every handshake,
        so it must be fast."""
        owners = list(map(_owner, sent))
        subjects = [subject for _, subject, _ in owners]
        return any(
            issuer == subject
            and key not in self._cas.get(subject, ())
            and (subject in self._cas or subjects.count(subject) > 1)
            for issuer, subject, key in owners
        )

    @cached_property
    def _cas(self) -> dict[bytes, dict[bytes, bytes]]:
        """The trusted CAs by subject, and then by public key."""
        found: dict[bytes, dict[bytes, bytes]] = {}
        for certificate in self._context.get_ca_certs(binary_form=True):
            _, subject, key = _owner(certificate)
            found.setdefault(subject, {})[key] = certificate
        return found

    def _judge(self, sent: Sequence[bytes]) -> None:
        if len(self._added) >= MAX_ADDED:
            return
        # Importing this takes about 50 ms, and few members ever need it.
        from kvorum.common.net.tls import signatures

        trusted = [certificate for group in self._cas.values() for certificate in group.values()]
        end = signatures.trusted_until(sent[0], sent[1:], trusted, of_client=self._of_clients)
        if end is not None:
            self._context.load_verify_locations(cadata=sent[0])
            self._added.add(sent[0])
            self._end = min(self._end, end)


def _sent_certificates(message: bytes, *, has_extensions: bool) -> Iterator[bytes]:
    """Yield the certificates in a handshake message, starting with the other side's own (RFC 5246,
    section 7.4.2, and RFC 8446, section 4.4.2)."""
    at = 4 + has_extensions * (1 + message[4]) + 3
    while at < len(message):
        end = at + 3 + int.from_bytes(message[at : at + 3])
        yield message[at + 3 : end]
        at = end + has_extensions * (2 + int.from_bytes(message[end : end + 2]))


def _owner(certificate: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the issuer, subject and public key of a certificate in DER (RFC 5280, section 4.1).
    Names are normalized so that they are equal if OpenSSL considers them equal: it ignores case and
    string types."""
    at, _ = _element(certificate, 0)
    at, _ = _element(certificate, at)
    # After the optional version: serial number, algorithm, issuer, validity, subject, key.
    if certificate[at] == 0xA0:
        _, at = _element(certificate, at)
    fields = []
    for _ in range(6):
        _, end = _element(certificate, at)
        fields.append(certificate[at:end])
        at = end
    issuer, subject = (field.lower().translate(_ONE_TEXT_TYPE) for field in (fields[2], fields[4]))
    return issuer, subject, fields[5]


def _element(data: bytes, at: int) -> tuple[int, int]:
    """Return where the content of a DER element starts and ends."""
    size = data[at + 1]
    at += 2
    if size & 0x80:
        digits = size & 0x7F
        size = int.from_bytes(data[at : at + digits])
        at += digits
    return at, at + size
