"""Determines which index file belongs to which database.

Two databases can end with the same record, for example if a script has filled both. Therefore each
database has a random ID, which is also stored in its index. Copies of a data directory have the
same ID, so it changes at every start. The two files cannot be changed at the same time, and the
member may be killed in between::

                                database             index
    the last run                a                    a
    after the first commit      b, or a at 17        a, written 17 times
    a moment later              b, or a at 17        b
    after the next commit       b                    b

Until the index has the new ID, it is therefore accepted with the old one, but only in the state
that it had at startup. Any other index with the old ID belongs to a copy.

A file that has no ID yet is treated as if its ID consisted of zeros.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

NO_DATABASE_ID: Final = bytes(8)
"""The ID of files that have none."""
_identity_struct: Final = Struct(">8s8sQ")


class DatabaseIndexPairing(NamedTuple):
    """What a database records about its index.

    ``id`` is its own ID. ``previous_id`` is the ID that the index had at the last start, when it
    had been written ``write_count`` times.
    """

    id: bytes = NO_DATABASE_ID
    previous_id: bytes = NO_DATABASE_ID
    write_count: int = 0

    def matches_index(self, index_id: bytes, write_count: int) -> bool:
        """Whether an index belongs to the database, given its ID and how many times it was
        written."""
        return index_id == self.id or (index_id, write_count) == (
            self.previous_id,
            self.write_count,
        )

    def encode(self) -> bytes:
        return _identity_struct.pack(*self)


def decode_database_identity(record: bytes | None) -> DatabaseIndexPairing:
    """Decode the record in a database. Later releases may add fields to it."""
    return (
        DatabaseIndexPairing()
        if record is None
        else DatabaseIndexPairing(*_identity_struct.unpack_from(record))
    )
