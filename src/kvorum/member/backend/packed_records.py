"""A compact form for records that are not committed yet."""

from __future__ import annotations

import marshal


class PackedRecords:
    """Records with ascending revisions from ``first`` to ``last``, in one object. The tombstones of
    a large delete must stay in memory until it is complete, and take a quarter of it this way."""

    def __init__(self, records: dict[bytes, bytes]) -> None:
        self.first, self.last = next(iter(records)), next(reversed(records))
        self.data = marshal.dumps(records)

    def unpack(self) -> dict[bytes, bytes]:
        records: dict[bytes, bytes] = marshal.loads(self.data)
        return records
