"""Read the first message of a TLS client: a record (RFC 8446, section 5.1) with its ClientHello.

A connection uses almost no resources until this record is complete. The requested server name is
read here for the log, because OpenSSL's callback for it writes to standard error if a name is not
ASCII.
"""

from __future__ import annotations

import struct
from typing import Final

_HANDSHAKE_RECORD: Final = 22
"""The type of handshake records."""
_HEADER_BYTES: Final = 5
_MAX_CONTENT_BYTES: Final = 1 << 14
"""The size of a record's header, and the maximum size of its content."""
_SESSION_ID_OFFSET: Final = _HEADER_BYTES + 4 + 2 + 32
"""Position of the session id's length: after the record's header, the message's header, the version
and 32 random bytes."""
_SNI_EXTENSION: Final = 0
"""The number of the server_name extension (RFC 6066, section 3). Five bytes precede the name in
it."""


def is_client_hello(data: bytes) -> bool:
    """Whether these can be the first bytes from a TLS client."""
    return (
        data[0] == _HANDSHAKE_RECORD and int.from_bytes(data[3:_HEADER_BYTES]) <= _MAX_CONTENT_BYTES
    )


def is_record_complete(data: bytes) -> bool:
    """Whether the record is complete."""
    return len(data) >= _HEADER_BYTES and len(data) >= _HEADER_BYTES + int.from_bytes(
        data[3:_HEADER_BYTES]
    )


def parse_server_name(hello: bytes) -> str:
    """Return the name of the server that the client requests; empty if it does not specify one."""
    try:
        pos = _SESSION_ID_OFFSET + 1 + hello[_SESSION_ID_OFFSET]
        pos += 2 + int.from_bytes(hello[pos : pos + 2])  # cipher suites
        pos += 1 + hello[pos] + 2  # compressions, and the size of all extensions
        while pos < len(hello):
            extension_type, size = struct.unpack_from("!HH", hello, pos)
            pos += 4
            if extension_type == _SNI_EXTENSION:
                # Read at most 255 bytes of the name, which is the limit for DNS names.
                return hello[pos + 5 : pos + min(size, 260)].decode("ascii", "replace")
            pos += size
    except (IndexError, struct.error):
        pass  # clients can send anything
    return ""
