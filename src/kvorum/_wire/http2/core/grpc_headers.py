"""Encode and decode the values of gRPC's header fields: status message, timeout, binary metadata
and content type."""

from __future__ import annotations

import base64
import binascii
import re
from typing import Final

from kvorum._common.gocompat.text_format import quote
from kvorum._common.status_codes import Code

TIME_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}

# grpc-message may contain printable ASCII except the percent sign. All other bytes are escaped. So
# are spaces at either end, which field values must not have (RFC 9113 section 8.2.1).
_NEEDS_ESCAPE: Final = re.compile(rb"[^ -$&-~]|\A | \Z")


class RpcError(Exception):
    """Raised when a call has ended with a status other than OK. ``code`` and ``message`` are from
    the server, or created locally if it did not respond. If ``unprocessed`` is set, the server is
    guaranteed not to have processed the call, so it can be retried."""

    def __init__(self, code: int, message: str, *, unprocessed: bool = False) -> None:
        super().__init__(code, message)
        self.unprocessed = unprocessed
        self.code: int = code
        self.message = message

    def __str__(self) -> str:
        name = Code(self.code).name if self.code in _VALID_CODES else str(self.code)
        return f"{name}: {self.message}"


_VALID_CODES: Final = frozenset(int(code) for code in Code)


def encode_status_message(message: str) -> bytes:
    """Return the value of grpc-message: percent-encoded UTF-8."""
    raw = message.encode("utf-8", "replace")
    return _NEEDS_ESCAPE.sub(lambda match: b"%%%02X" % ord(match[0]), raw)


def decode_status_message(raw: bytes) -> str:
    """Decode a grpc-message value. Invalid UTF-8 is replaced, so that a malformed message does not
    hide its status."""
    if b"%" in raw:
        from urllib.parse import unquote_to_bytes  # takes 5 ms to import, and is rarely needed

        raw = unquote_to_bytes(raw)
    return raw.decode("utf-8", "replace")


def decode_timeout(raw: bytes) -> float | None:
    """Return a grpc-timeout value in seconds, or None if it is malformed."""
    unit = TIME_UNITS.get(raw[-1:])
    digits = raw[:-1]
    if unit is None or not digits.isdigit() or len(digits) > 8:
        return None
    return int(digits) * unit


def describe_malformed_timeout(raw: bytes) -> str:
    """Return what is wrong with a malformed timeout, with grpc-go's wording."""
    quoted = quote(raw.decode("utf-8", "replace"))
    if len(raw) < 2:
        return f"transport: timeout string is too short: {quoted}"
    if len(raw) > 9:
        return f"transport: timeout string is too long: {quoted}"
    if raw[-1:] not in TIME_UNITS:
        return f"transport: timeout unit is not recognized: {quoted}"
    digits = quote(raw[:-1].decode("utf-8", "replace"))
    return f"strconv.ParseUint: parsing {digits}: invalid syntax"


_MAX_TIMEOUT_VALUE: Final = 99_999_999  # gRPC allows eight digits


def encode_timeout(seconds: float) -> bytes:
    """Return the value of grpc-timeout: at least a nanosecond, in the finest unit that fits."""
    # Never 0, because servers reject calls whose timeout has already expired.
    remaining = max(seconds, 1e-9)
    for unit, scale in (("n", 1e9), ("u", 1e6), ("m", 1e3), ("S", 1.0), ("M", 1 / 60)):
        value = int(remaining * scale)
        if value <= _MAX_TIMEOUT_VALUE:
            return f"{max(value, 1)}{unit}".encode()
    return b"%dH" % min(int(remaining / 3600), _MAX_TIMEOUT_VALUE)


def decode_binary_metadata(raw: bytes) -> bytes:
    """Decode a -bin value, which is base64 with or without padding. Raises ValueError if it is
    invalid."""
    try:
        # grpc-go sends base64 without padding, and other clients with padding. gRPC requires
        # support for both.
        return base64.b64decode(raw + b"=" * (-len(raw) % 4), validate=True)
    except binascii.Error as error:
        raise ValueError(str(error)) from None


def is_grpc_content_type(content_type: bytes) -> bool:
    """Whether this is application/grpc, alone or with a subtype after ``+`` or ``;``."""
    return content_type.startswith(b"application/grpc") and content_type[16:17] in (b"", b"+", b";")
