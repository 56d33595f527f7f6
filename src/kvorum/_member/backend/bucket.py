"""The buckets, and how their keys are stored in LMDB.

LMDB supports keys of up to 511 bytes. Shorter keys are stored unchanged. Only user and role names
can exceed this limit. Such a key is stored as exactly 511 bytes: its first 479 bytes, then the
SHA-256 of the whole key. The value starts with the length of the key (4 bytes, big-endian) and the
whole key::

    b"a" * 600  ->  b"a" * 479 + sha256(b"a" * 600)  :  00000258 + b"a" * 600 + value

A key of exactly 511 bytes is also stored in this way, so that the length distinguishes the two
forms. Long keys with the same first 479 bytes are stored next to each other, but in the order of
their hashes, so a scan must sort them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from enum import StrEnum
from itertools import groupby
from typing import Final

from kvorum._common.types import KeyValuePair
from kvorum._member.backend.errors import CorruptDatabaseError

LMDB_MAX_KEY_BYTES: Final = 511
"""The length of LMDB's longest key. The tests compare it with the library's value."""
LONG_KEY_PREFIX_BYTES: Final = LMDB_MAX_KEY_BYTES - 32
"""How many bytes of a long key are stored unchanged, before the 32 bytes of its SHA-256."""
CHUNK_BYTES: Final = 1 << 20
"""A chunk of a bucket's items ends when its values reach this size, in bytes."""


class Bucket(StrEnum):
    """etcd's buckets. Each is a named LMDB database."""

    # Maintenance.Hash sorts them by name, so their order here does not matter.
    KEY = "key"
    META = "meta"
    LEASE = "lease"
    ALARM = "alarm"
    CLUSTER = "cluster"
    MEMBERS = "members"
    MEMBERS_REMOVED = "members_removed"
    AUTH = "auth"
    AUTH_USERS = "authUsers"
    AUTH_ROLES = "authRoles"


INDEX_OWNER_KEY: Final = b"kvorumIndexOwner"
"""The key in bucket ``meta`` that identifies the index file of the database."""
RECORD_CHECKSUM_KEY: Final = b"kvorumRecordSum"
"""The key in bucket ``meta`` for the checksum by which members compare the records they have
written."""
HISTORY_ID_KEY: Final = b"kvorumHistory"
"""The key in bucket ``meta`` that tells the histories before and after a restore apart."""
KVORUM_META_KEYS: Final = (HISTORY_ID_KEY, INDEX_OWNER_KEY, RECORD_CHECKSUM_KEY)
"""The only keys that etcd's buckets do not have. They are excluded from hashes, and from files for
etcd."""


def exclude_kvorum_keys(
    bucket: str, chunks: Iterable[list[KeyValuePair]]
) -> Iterable[list[KeyValuePair]]:
    """Return the items of a bucket without `KVORUM_META_KEYS`."""
    if bucket != Bucket.META:
        return chunks
    return ([item for item in chunk if item[0] not in KVORUM_META_KEYS] for chunk in chunks)


def encode_lmdb_key(key: bytes) -> bytes:
    """Return the LMDB key under which `key` is stored."""
    if len(key) < LMDB_MAX_KEY_BYTES:
        return key
    return key[:LONG_KEY_PREFIX_BYTES] + hashlib.sha256(key).digest()


def encode_lmdb_item(key: bytes, value: bytes) -> KeyValuePair:
    """Return the LMDB key and value that represent the pair (`key`, `value`)."""
    if len(key) < LMDB_MAX_KEY_BYTES:
        return key, value
    return encode_lmdb_key(key), len(key).to_bytes(4, "big") + key + value


def decode_lmdb_item(lmdb_key: bytes, value: bytes) -> KeyValuePair:
    """Return the pair that is stored under an LMDB key. This is the inverse of `encode_lmdb_item`.

    Raises CorruptDatabaseError if the record does not belong to that key.
    """
    if len(lmdb_key) < LMDB_MAX_KEY_BYTES:
        return lmdb_key, value
    end = 4 + int.from_bytes(value[:4], "big")
    key = value[4:end]
    if end != 4 + len(key) or len(key) < LMDB_MAX_KEY_BYTES or encode_lmdb_key(key) != lmdb_key:
        raise CorruptDatabaseError(
            f"the record of a long key does not match its position: {lmdb_key!r}"
        )
    return key, value[end:]


def decode_lmdb_items(items: Iterable[KeyValuePair]) -> Iterator[KeyValuePair]:
    """Iterate over the pairs that are stored as ``items``, in the order of their original keys."""
    for _, group in groupby(items, key=lambda item: item[0][:LONG_KEY_PREFIX_BYTES]):
        first = next(group)
        if len(first[0]) < LONG_KEY_PREFIX_BYTES:
            yield first
        else:
            yield from sorted(decode_lmdb_item(*item) for item in (first, *group))
