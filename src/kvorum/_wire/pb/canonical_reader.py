"""Reads protobuf messages that are in canonical form.

The canonical form is what encoders write: only known fields, in ascending order, without default
values, and with the shortest varints. All parsers agree on the meaning of such bytes.
"""

from __future__ import annotations

from typing import Final

from kvorum._wire.pb.varint import read_bounded_varint

_VARINT: Final = 0
_DELIMITED: Final = 2


class CanonicalReader:
    """A cursor in an encoded message. ``end`` is where the current nested message ends.

    Request every field of a message, in ascending order. A field that is not next has its default
    value. No method raises an exception: if the data is malformed or not canonical, the results are
    meaningless, and `is_complete` returns false at the end.
    """

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.offset = 0
        self.end = len(data)

    def is_complete(self) -> bool:
        """Whether the current message was canonical, and has been read to its end."""
        return self.offset == self.end

    def reject(self) -> None:
        """Treat the data as not canonical. All further fields are absent."""
        self.offset = len(self.data) + 1

    def peek_field(self) -> int:
        """Return the number of the next field, or 0 at the end. Numbers above 15 are inexact."""
        return self.data[self.offset] >> 3 if self.offset < self.end else 0

    def read_int64(self, field: int, *, in_oneof: bool = False) -> int:
        """Read a number. A member of a oneof is encoded even if it has the default value."""
        if not self._skip_tag(field * 8 + _VARINT):
            return 0
        number = self._read_varint()
        if not number and not in_oneof:
            self.reject()
        return number - (1 << 64) if number >> 63 else number

    def read_enum(self, field: int) -> int:
        number = self.read_int64(field)
        if not -(1 << 31) <= number < 1 << 31:
            self.reject()
        return number

    def read_bool(self, field: int) -> bool:
        number = self.read_int64(field)
        if not 0 <= number <= 1:
            self.reject()
        return number == 1

    def read_bytes(self, field: int, *, in_oneof: bool = False) -> bytes:
        if not self._skip_tag(field * 8 + _DELIMITED):
            return b""
        size = self._read_length()
        start = self.offset
        self.offset = start + size
        if not size and not in_oneof:
            self.reject()
        return self.data[start : start + size]

    def enter_message(self, field: int) -> bool:
        """Start reading a nested message, or return false if this field is not next."""
        if not self._skip_tag(field * 8 + _DELIMITED):
            return False
        size = self._read_length()
        if self.offset > self.end:
            return False
        self.end = self.offset + size
        return True

    def leave_message(self, outer_end: int) -> None:
        """Return to the enclosing message. ``outer_end`` was ``end`` before `enter_message`."""
        if not self.is_complete():
            self.reject()
        self.end = outer_end

    def _skip_tag(self, tag: int) -> bool:
        """Advance past a tag of one or two bytes if it is next."""
        offset = self.offset
        if offset >= self.end:
            return False
        if tag < 0x80:
            if self.data[offset] != tag:
                return False
            self.offset = offset + 1
            return True
        if self.data[offset : min(offset + 2, self.end)] != bytes((tag & 0x7F | 0x80, tag >> 7)):
            return False
        self.offset = offset + 2
        return True

    def _read_length(self) -> int:
        size = self._read_varint()
        if size > self.end - self.offset:
            self.reject()
            return 0
        return size

    def _read_varint(self) -> int:
        offset = self.offset
        if offset < self.end and self.data[offset] < 0x80:
            self.offset = offset + 1
            return self.data[offset]
        number, self.offset = read_bounded_varint(self.data, offset, self.end)
        # A final zero byte means that there is a shorter form.
        if number < 0 or number >> 64 or not self.data[self.offset - 1]:
            self.reject()
            return 0
        return number
