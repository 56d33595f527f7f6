"""Checksums of everything in the database, because LMDB has none.

Each value is followed by the CRC-32C of its key and itself. The key is included because corruption
next to a value can make LMDB return it for another key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import add
from struct import Struct
from typing import Any, Final

from google_crc32c import extend, value

from kvorum._common.types import KeyValuePair
from kvorum._member.backend.errors import BackendError, CorruptDatabaseError
from kvorum._member.backend.joined_rows import find_separator, join_rows

CHECKSUM_BYTES: Final = 4
"""The size of a checksum in bytes."""
_CRC_RESIDUE: Final = 0x48674BC7
"""The CRC-32C of any data that is followed by its own CRC-32C."""
_CRC_POLYNOMIAL: Final = 0x82F63B78
_ROW_SEPARATOR: Final = find_separator(_CRC_POLYNOMIAL, _CRC_RESIDUE, 0)
MAX_JOINED_ROW_BYTES: Final = 2000
"""Above this average size, copying rows costs more than verifying them one by one."""
_pack_checksum: Final = Struct("<I").pack

OnCorruptRow = Callable[[bytes], BackendError]
"""Returns the error to raise for the key of a row with a wrong checksum."""


def append_checksums(rows: Mapping[bytes, bytes]) -> Iterator[KeyValuePair]:
    """Iterate over the rows, with a checksum appended to each value."""
    # Every write passes through here, so each step is a loop in C.
    data = rows.values()
    checksums = map(_pack_checksum, map(extend, map(value, rows), data))
    # mypyc would unpack a typed iterator.
    stored: Any = zip(rows, map(add, data, checksums), strict=True)
    return stored  # type: ignore[no-any-return]


def checksum_matches(key: bytes, stored: bytes) -> bool:
    """Whether a stored value belongs to its key, and is intact."""
    return bool(extend(value(key), stored) == _CRC_RESIDUE)


def all_checksums_match(keys: Sequence[bytes], stored: Sequence[bytes]) -> bool:
    """Like `checksum_matches`, for many values."""
    if sum(map(len, stored)) < MAX_JOINED_ROW_BYTES * len(stored):
        return bool(value(join_rows(keys, stored, _ROW_SEPARATOR)) == _CRC_RESIDUE)
    return {_CRC_RESIDUE}.issuperset(map(extend, map(value, keys), stored))


def verify_and_strip_checksums(
    rows: Iterable[KeyValuePair], on_corrupt: OnCorruptRow
) -> Iterator[KeyValuePair]:
    """Yield stored items without their checksums. Raises ``on_corrupt(key)`` on a mismatch."""
    for key, stored in rows:
        if extend(value(key), stored) != _CRC_RESIDUE:
            raise on_corrupt(key)
        yield key, stored[:-CHECKSUM_BYTES]


def make_corrupt_row_error(key: bytes) -> BackendError:
    """The `OnCorruptRow` for buckets other than ``key``, whose rows cannot be repaired one by
    one."""
    return CorruptDatabaseError(f"the value of {key[:100]!r} is damaged")
