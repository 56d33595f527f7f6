"""An in-memory layer of the index, with the changes between two flushes.

Its entries take precedence over those below it, in an older memtable or in the file.
"""

from __future__ import annotations

from kvorum.common.types import RevKey
from kvorum.member.mvcc.index.key_index import KeyIndex
from kvorum.member.mvcc.index.sorted_set import TreeSet


class Memtable:
    """The puts and deletes between two flushes.

    The live keys of a range are those below the layer, plus those in ``added``, minus those in
    ``deleted``. This allows counting them without reading any.
    """

    def __init__(self) -> None:
        self.newest: dict[bytes, KeyIndex] = {}
        """The newest revision of each key that was written."""
        self.older: dict[RevKey, KeyIndex] = {}
        """For each revision except a key's first, the previous index entry of the key. The
        revisions are in ascending order."""
        self.added = TreeSet()
        """The keys that were written here and did not exist below.

        They may have been deleted again.
        """
        self.deleted = TreeSet()
        """The keys whose last change was a delete."""
        self.recreated: set[bytes] = set()
        """The keys that are deleted below, and were written again here."""
        self.leased: dict[bytes, int] = {}
        """The new leases of keys whose lease has changed. 0 means that the key has no lease any
        more."""
        self.long_keys: set[bytes] = set()
        """The keys that are too long for the file."""
        self.largest_delete = 0
        """The most keys that one operation has deleted."""

    def __len__(self) -> int:
        """The number of changes in memory."""
        return len(self.newest) + len(self.older)
