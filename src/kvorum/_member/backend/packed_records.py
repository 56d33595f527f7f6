"""A compact form for records that are not committed yet."""

from __future__ import annotations

import marshal
from collections.abc import Sequence


class PackedRecords:
    """Records with ascending revisions from ``first`` to ``last``, in one object. The tombstones of
    a large delete must stay in memory until it is complete, and take a quarter of it this way."""

    def __init__(self, revs: Sequence[bytes], records: Sequence[bytes]) -> None:
        self.first, self.last = revs[0], revs[-1]
        # Later versions of the format search for repeated objects, which is several times slower.
        self.data = marshal.dumps((list(revs), list(records)), 2)

    def unpack(self) -> dict[bytes, bytes]:
        revs, records = marshal.loads(self.data)
        return dict(zip(revs, records, strict=True))
