"""Checksums of everything in the database, because LMDB has none.

Each value is followed by the CRC-32C of its key and itself. The key is included because damage next
to a value can make LMDB return it for another key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import add
from struct import Struct
from typing import Any, Final

from google_crc32c import extend, value

from kvorum.common.types import Item
from kvorum.member.backend.errors import BackendError, CorruptError

SIZE: Final = 4
"""The size of a checksum in bytes."""
_SOUND: Final = 0x48674BC7
"""The CRC-32C of any data that is followed by its own CRC-32C."""
_pack: Final = Struct("<I").pack

OnCorruptRow = Callable[[bytes], BackendError]
"""Returns the error to raise for the key of a row with a wrong checksum."""


def with_sums(rows: Mapping[bytes, bytes]) -> Iterator[Item]:
    """Iterate over some rows as they are stored."""
    # Every write passes through here, so each step is a loop in C.
    data = rows.values()
    sums = map(_pack, map(value, map(add, rows, data)))
    stored: Any = zip(rows, map(add, data, sums), strict=True)  # mypyc would unpack a typed one
    return stored  # type: ignore[no-any-return]


def is_sound(key: bytes, stored: bytes) -> bool:
    """Whether a stored value belongs to its key, and is intact."""
    return bool(extend(value(key), stored) == _SOUND)


def are_sound(keys: Sequence[bytes], stored: Sequence[bytes]) -> bool:
    """Like `is_sound`, for many values."""
    return {_SOUND}.issuperset(map(extend, map(value, keys), stored))


def loaded(rows: Iterable[Item], corrupt: OnCorruptRow) -> Iterator[Item]:
    """Yield stored items without their checksums. Raises ``corrupt(key)`` for a damaged one."""
    for key, stored in rows:
        if extend(value(key), stored) != _SOUND:
            raise corrupt(key)
        yield key, stored[:-SIZE]


def corrupt_row(key: bytes) -> BackendError:
    """The `OnCorruptRow` for buckets other than ``key``, whose rows cannot be repaired one by
    one."""
    return CorruptError(f"the value of {key[:100]!r} is damaged")
