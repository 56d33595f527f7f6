"""Which keys the caller may read, for the responses that are filtered instead of refused."""

from __future__ import annotations

from kvorum._common.key_ranges import KeyRangeSet, prefix_range
from kvorum._member.auth.range_perms import OPEN_RANGE_END
from kvorum._wire.pb import insightpb as pb


class ReadableKeys:
    """The server fills in the request's field ``readable``."""

    def __init__(self, request: pb.DiagnoseRequest | pb.HeldRequest | pb.QueuesRequest) -> None:
        self.is_limited = request.HasField("readable")
        self.keys = KeyRangeSet()
        for span in request.readable.spans:
            self.keys.add(span.start, span.end or None)

    def has_prefix(self, prefix: bytes) -> bool:
        """Whether the caller may read all keys with this prefix."""
        if not self.is_limited:
            return True
        start, end = prefix_range(prefix)
        return self.keys.covers(start, None if end == OPEN_RANGE_END else end)
