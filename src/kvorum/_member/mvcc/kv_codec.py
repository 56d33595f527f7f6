"""Encodes and decodes the records of keys, which are ``mvccpb.KeyValue`` messages.

Records have a canonical form: fields in ascending order, the shortest possible varints, and no
fields that are zero. HashKV covers these bytes, and members compare their hashes. Therefore this
form must never change.

This is the layout, with tags in hex::

    0a len key | 10 create | 18 mod | 20 version | 2a len value | 30 lease

The record of a delete, called a tombstone, contains only the key.
"""

from __future__ import annotations

import re
from typing import Final

from kvorum._wire.pb.varint import encode_int64_varint, encode_varint, read_varint

_METADATA_PATTERN: Final = re.compile(
    rb"\x10[\x80-\xff]*[\x00-\x7f]\x18[\x80-\xff]*[\x00-\x7f]\x20[\x80-\xff]*[\x00-\x7f]"
)
"""Matches the create revision, mod revision and version of a put. A regular expression finds their
end faster than Python code."""


def encode_key_value(
    key: bytes, create: int, mod: int, version: int, value: bytes, lease: int
) -> bytes:
    """Encode the record of a put. All numbers except the lease must be at least 1."""
    mod_bytes = encode_varint(mod)
    return b"\x0a%b%b\x10%b\x18%b\x20%b%b%b%b" % (
        encode_varint(len(key)),
        key,
        mod_bytes if create == mod else encode_varint(create),
        mod_bytes,
        encode_varint(version),
        b"\x2a" + encode_varint(len(value)) if value else b"",
        value,
        b"\x30" + encode_int64_varint(lease) if lease else b"",
    )


def encode_tombstone(key: bytes) -> bytes:
    """Encode the record for deleting ``key``."""
    return b"\x0a" + encode_varint(len(key)) + key


def decode_key(record: bytes) -> bytes:
    """Return the user's key in a record.

    ``snapshot restore --bump-revision`` creates a record of 0 bytes, whose key is empty.
    """
    if not record:
        return b""
    length = record[1]
    if length < 0x80:
        return record[2 : 2 + length]
    length, offset = read_varint(record, 1)
    return record[offset : offset + length]


def _find_value_offset(record: bytes) -> int:
    """Return the offset after the numbers of a record, where its value starts.

    For a tombstone, which has neither, this is the end.
    """
    if not record:
        return 0
    length, offset = read_varint(record, 1)
    offset += length
    # The tags are in ascending order, and those of the numbers are lower than that of the value.
    while offset < len(record) and record[offset] < 0x2A:
        offset = read_varint(record, offset + 1)[1]
    return offset


def decode_create_rev_and_version(record: bytes) -> tuple[int, int]:
    """Return the create revision and the version in the record of a put.

    Raises IndexError if the record is too short, for example because it is a tombstone.
    """
    length = record[1]
    offset = 2 + length
    if length > 0x7F:
        length, offset = read_varint(record, 1)
        offset += length
    assert record[offset] == 0x10, f"no create revision in {record[:64]!r}"
    create = 0
    shift = 0
    while (byte := record[offset := offset + 1]) > 0x7F:
        create |= (byte & 0x7F) << shift
        shift += 7
    create |= byte << shift
    offset += 1
    # Skip the mod revision.
    while record[offset := offset + 1] > 0x7F:
        pass
    version = record[offset + 2]
    if version > 0x7F:
        version, _ = read_varint(record, offset + 2)
    return create, version


def decode_revisions_and_version(record: bytes) -> tuple[int, int, int]:
    """Return the create revision, the mod revision and the version, which a tombstone has as 0."""
    length, offset = read_varint(record, 1)
    if offset + length == len(record):
        return 0, 0, 0
    create, offset = read_varint(record, offset + length + 1)
    mod, offset = read_varint(record, offset + 1)
    return create, mod, read_varint(record, offset + 1)[0]


def strip_value(record: bytes) -> bytes:
    """Return the record without its value, as in a keys-only range.

    This keeps the lease, as etcd 3.6 does. 3.7 omits it by accident (etcd#22209).
    """
    length = record[1] if record else 0
    match = _METADATA_PATTERN.match(record, 2 + length) if length < 0x80 else None
    metadata = record[: match.end() if match else _find_value_offset(record)]
    lease = decode_lease_id(record)
    return b"%b\x30%b" % (metadata, encode_int64_varint(lease)) if lease else metadata


def decode_value(record: bytes) -> bytes:
    """Return the user's value in a record."""
    offset = _find_value_offset(record)
    if offset >= len(record) or record[offset] != 0x2A:
        return b""
    length, offset = read_varint(record, offset + 1)
    return record[offset : offset + length]


def decode_lease_id(record: bytes) -> int:
    """Return the ID of the lease in a record, as a signed number, or 0 if there is none."""
    # The lease is the last field and has at most 11 bytes, so most records need no further parsing.
    if 0x30 not in record[-11:-1]:
        return 0
    offset = _find_value_offset(record)
    if offset < len(record) and record[offset] == 0x2A:
        length, offset = read_varint(record, offset + 1)
        offset += length
    if offset >= len(record) or record[offset] != 0x30:
        return 0
    lease, _ = read_varint(record, offset + 1)
    return lease - (1 << 64) if lease >> 63 else lease
