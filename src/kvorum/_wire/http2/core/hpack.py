"""HPACK header compression (RFC 7541), optimized for repeated headers.

The table of the Huffman code is from the ``hpack`` library. The decoder itself is custom for
three reasons. Blocks of indexed fields are decoded in a fraction of the library's time, which
matters because Go clients with a deadline send a different block for each call, so that caching
whole blocks does not help. A header list that is too large must not end the connection. And
``generation`` shows when the meaning of a block may have changed, which makes it safe to cache
headers by their encoded bytes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from hpack import huffman_table

from kvorum._wire.http2.core.frames import ErrorCode, Http2ConnectionError
from kvorum._wire.http2.core.hpack_static_table import STATIC_TABLE

HeaderField = tuple[bytes, bytes]

# RFC 7541 section 2.3.3: one address space, from 1.
FIRST_DYNAMIC_INDEX: Final = len(STATIC_TABLE) + 1
ENTRY_OVERHEAD: Final = 32  # section 4.1
TABLE_SIZE: Final = 4096  # RFC 9113 section 6.5.2: the default, which is not changed here
ZERO_TABLE_SIZE_UPDATE: Final = b"\x20"
"""Section 6.3. It satisfies any limit of the peer, and `encode_header_block` needs no table."""

# Section 5.1 leaves this limit to implementations. No valid index, length or size needs more than
# 32 bits.
_MAX_INTEGER_BYTES: Final = 5

# The maximum size of a field from the dynamic table, because an entry cannot be larger than the
# table. Other fields are in the block itself, and at most 8/5 as long when decoded, because the
# shortest Huffman code has five bits.
_MAX_FIELD_BYTES: Final = TABLE_SIZE


def _make_compression_error(reason: str) -> Http2ConnectionError:
    return Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, reason)


def _decode_integer(block: bytes, pos: int, mask: int) -> tuple[int, int]:
    """Decode the integer whose prefix is at ``pos`` (section 5.1). Return it and the position after
    it."""
    value = block[pos] & mask
    pos += 1
    if value < mask:
        return value, pos
    shift = 0
    for byte in block[pos : pos + _MAX_INTEGER_BYTES]:
        pos += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, pos
        shift += 7
    raise _make_compression_error("integer too long or truncated")


# The library's Huffman table processes half bytes. This one processes whole bytes, and is filled on
# demand: (state << 8 | byte) maps to (next state, flags, decoded text). With 256 states, it has at
# most 65,536 entries.
_huffman_transitions: dict[int, tuple[int, int, bytes]] = {}


def _compute_huffman_transition(state: int, byte: int) -> tuple[int, int, bytes]:
    """Look up both halves of the byte in the library's table. Return the next state, its flags, and
    the decoded text."""
    text = b""
    flags = 0
    for nibble in (byte >> 4, byte & 0x0F):
        state, flags, symbol = huffman_table.HUFFMAN_TABLE[state * 16 + nibble]
        if flags & huffman_table.HUFFMAN_FAIL:
            raise _make_compression_error("invalid Huffman code (section 5.2)")
        if flags & huffman_table.HUFFMAN_EMIT_SYMBOL:
            text += bytes((symbol,))
    return state, flags, text


def _decode_huffman(raw: bytes) -> bytes:
    state = 0
    flags = complete = huffman_table.HUFFMAN_COMPLETE
    parts = []
    transitions = _huffman_transitions
    for byte in raw:
        key = state << 8 | byte
        transition = transitions.get(key)
        if transition is None:
            transition = transitions[key] = _compute_huffman_transition(state, byte)
        state, flags, text = transition
        parts.append(text)
    # A string must end after a complete symbol, or after less than a byte of padding.
    if not flags & complete:
        raise _make_compression_error("truncated or incorrectly padded Huffman code (section 5.2)")
    return b"".join(parts)


def _decode_string(block: bytes, pos: int) -> tuple[bytes, int]:
    """Decode the string literal at ``pos`` (section 5.2). Return it and the position after it."""
    huffman = block[pos] & 0x80
    length = block[pos] & 0x7F
    if length == 0x7F:
        length, pos = _decode_integer(block, pos, 0x7F)
    else:
        pos += 1
    end = pos + length
    if end > len(block):
        raise _make_compression_error("truncated string literal")
    raw = block[pos:end]
    return (_decode_huffman(raw) if huffman else raw), end


class HpackDecoder:
    """Decodes the header blocks that a peer sends on one connection.

    ``generation`` increases with every change to the dynamic table. A block that was decoded
    without a change keeps its meaning as long as this number stays the same. For example, the byte
    0xBE refers to the newest entry of the dynamic table, so it means a different field after each
    insertion.
    """

    def __init__(self) -> None:
        # One list for both tables, so that an HPACK index is also a list index. Dynamic entries are
        # sorted newest first.
        self._table: list[HeaderField] = [(b"", b""), *STATIC_TABLE]
        self._size = 0
        self._capacity = TABLE_SIZE
        self.generation = 0

    def decode(self, block: bytes, max_list_size: int) -> list[HeaderField] | None:
        """Return the fields of a complete block, or None if they exceed ``max_list_size`` bytes.

        In both cases, all changes in the block are applied to the dynamic table, because later
        blocks depend on them. Raises Http2ConnectionError (COMPRESSION_ERROR) for a block that
        violates RFC 7541.
        """
        try:
            fields = self._decode(block)
        except IndexError:
            # Positions are not checked explicitly, because Python does so anyway. This way, valid
            # blocks have no overhead.
            raise _make_compression_error("truncated block or index out of range") from None
        # Fields are references to the tables, so a list that is too large has not used much memory
        # yet. The first comparison avoids calculating the sum for most blocks, because they are
        # short.
        if len(fields) * _MAX_FIELD_BYTES + 2 * len(block) > max_list_size:
            sizes = (len(name) + len(value) + ENTRY_OVERHEAD for name, value in fields)
            if sum(sizes) > max_list_size:
                return None
        return fields

    def _decode(self, block: bytes) -> list[HeaderField]:
        table = self._table
        fields: list[HeaderField] = []
        append = fields.append
        pos = 0
        end = len(block)
        while pos < end:
            first = block[pos]
            if 0x80 < first < 0xFF:  # section 6.1: indexed field, in one byte
                append(table[first & 0x7F])
                pos += 1
            elif first >= 0x80:
                index, pos = _decode_integer(block, pos, 0x7F)
                append(self._get_table_entry(index))
            elif first >= 0x40:  # section 6.2.1: literal that is added to the table
                field, pos = self._decode_literal(block, pos, 0x3F)
                self._insert_entry(field)
                append(field)
            elif first >= 0x20:  # section 6.3: table size update
                if fields:
                    raise _make_compression_error("table size update after a field (section 4.2)")
                pos = self._apply_table_size_update(block, pos)
            else:  # sections 6.2.2 and 6.2.3: literal that is not added
                field, pos = self._decode_literal(block, pos, 0x0F)
                append(field)
        return fields

    def _get_table_entry(self, index: int) -> HeaderField:
        if index == 0:
            raise _make_compression_error("index 0 (section 6.1)")
        return self._table[index]

    def _decode_literal(self, block: bytes, pos: int, mask: int) -> tuple[HeaderField, int]:
        index = block[pos] & mask
        if index == 0:
            name, pos = _decode_string(block, pos + 1)
        else:
            if index < mask:
                pos += 1
            else:
                index, pos = _decode_integer(block, pos, mask)
            name = self._table[index][0]
        value, pos = _decode_string(block, pos)
        return (name, value), pos

    def _insert_entry(self, field: HeaderField) -> None:
        size = len(field[0]) + len(field[1]) + ENTRY_OVERHEAD
        self.generation += 1
        if self._size + size > self._capacity:
            self._evict_entries(self._capacity - size)
        if size <= self._capacity:  # a larger entry only clears the table (section 4.4)
            self._table.insert(FIRST_DYNAMIC_INDEX, field)
            self._size += size

    def _evict_entries(self, target: int) -> None:
        """Remove the oldest entries until at most ``target`` bytes are left (sections 4.3 and
        4.4)."""
        table = self._table
        while self._size > target and len(table) > FIRST_DYNAMIC_INDEX:
            name, value = table.pop()
            self._size -= len(name) + len(value) + ENTRY_OVERHEAD

    def _apply_table_size_update(self, block: bytes, pos: int) -> int:
        capacity, pos = _decode_integer(block, pos, 0x1F)
        if capacity > TABLE_SIZE:
            raise _make_compression_error(
                "table size update above the announced size (section 6.3)"
            )
        # A smaller table loses entries, so earlier blocks may no longer be valid.
        self.generation += 1
        self._capacity = capacity
        self._evict_entries(capacity)
        assert 0 <= self._size <= capacity, (self._size, capacity)
        return pos


# Reversed, so that the lowest index is kept if names are repeated.
_STATIC_FIELDS: Final = {
    field: index for index, field in reversed(list(enumerate(STATIC_TABLE, 1)))
}
_STATIC_NAMES: Final = {
    field[0]: index for index, field in reversed(list(enumerate(STATIC_TABLE, 1)))
}


def _encode_integer(value: int, mask: int, pattern: int) -> bytes:
    if value < mask:
        return bytes((pattern | value,))
    out = bytearray((pattern | mask,))
    value -= mask
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def encode_header_block(fields: Iterable[HeaderField]) -> bytes:
    """Encode fields without Huffman coding, and without using or changing the dynamic table.

    Such blocks can be built once and sent on any connection.
    """
    parts: list[bytes] = []
    for name, value in fields:
        field_index = _STATIC_FIELDS.get((name, value))
        if field_index is not None:
            parts.append(_encode_integer(field_index, 0x7F, 0x80))
            continue
        index = _STATIC_NAMES.get(name, 0)
        parts.append(_encode_integer(index, 0x0F, 0x00))
        if not index:
            parts.append(_encode_integer(len(name), 0x7F, 0x00) + name)
        parts.append(_encode_integer(len(value), 0x7F, 0x00) + value)
    return b"".join(parts)
