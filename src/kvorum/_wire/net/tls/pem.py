"""Read PEM (RFC 7468) in the same way as Go's library. OpenSSL rejects some files that Go accepts,
such as those with a blank line in a block, and gives little explanation."""

from __future__ import annotations

import base64
import re
from typing import Final, NamedTuple

_BEGIN_LINE: Final = re.compile(rb"-----BEGIN (.*)-----")
_END_MARKER: Final = b"-----END "


class PemBlock(NamedTuple):
    """The content between a BEGIN and an END line."""

    label: str
    """Such as ``CERTIFICATE``."""
    data: bytes

    @property
    def encoded(self) -> bytes:
        """The block in a form that every program can read."""
        label = self.label.encode()
        body = base64.encodebytes(self.data)
        return b"-----BEGIN " + label + b"-----\n" + body + _END_MARKER + label + b"-----\n"


class PemParseResult(NamedTuple):
    """The blocks of a file, and any errors in the rest of it."""

    blocks: list[PemBlock]
    error: str
    """Why the first invalid block was skipped, with its line number; empty if all blocks are
    valid."""
    is_truncated: bool
    """Whether the last block has no END line, which may mean that the file is half written."""


def parse_pem(data: bytes) -> PemParseResult:
    """Read all blocks. Like Go, skip text around them, and invalid blocks."""
    blocks = []
    errors = []
    label: bytes | None = None
    begin_line = 0
    body: list[bytes] = []
    for number, line in enumerate(data.split(b"\n"), 1):
        line = line.rstrip(b" \t\r")
        match = _BEGIN_LINE.fullmatch(line)
        if match:
            if label is not None:
                errors.append(_format_missing_end_error(begin_line))
            label, begin_line, body = match[1], number, []
        elif b"-----BEGIN " in line:
            errors.append(
                f"line {number}: -----BEGIN ...----- must be on a separate line, without"
                " indentation"
            )
        elif label is not None and line.startswith(_END_MARKER):
            content = _decode_pem_body(body) if line == _END_MARKER + label + b"-----" else None
            if content is None:
                errors.append(f"line {begin_line}: the block that starts here is damaged")
            else:
                blocks.append(PemBlock(label.decode("utf-8", "replace"), content))
            label = None
        else:
            body.append(line)
    if label is not None:
        errors.append(_format_missing_end_error(begin_line))
    return PemParseResult(blocks, next(iter(errors), ""), label is not None)


def _format_missing_end_error(begin_line: int) -> str:
    return f"line {begin_line}: the -----END ...----- line is missing, or not on a separate line"


def _decode_pem_body(body: list[bytes]) -> bytes | None:
    """Return the content of a block, or None if it is not valid base64. Optional headers come
    first."""
    start = next((index for index, line in enumerate(body) if b":" not in line), len(body))
    try:
        return base64.b64decode(b"".join(b"".join(body[start:]).split()), validate=True)
    except ValueError:
        return None
