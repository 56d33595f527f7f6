"""Chooses which calls to examine, and finds their keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum._member.ipc.key_truncation import MAX_PREFIX_BYTES
from kvorum._wire.http2.server.grpc_method import CallCounter
from kvorum._wire.pb.varint import read_varint

SAMPLES_PER_SECOND: Final = 64
"""Number of calls of a method to examine per second. If there are fewer, all are examined."""


class CallSamplingSchedule:
    """Chooses which calls of a `CallCounter` to sample. Calls are divided into blocks,
    and one random call represents its whole block. This avoids bias if the clients' calls have a
    regular pattern. ``random`` returns random numbers from 0 up to, but not including, 1."""

    def __init__(self, counter: CallCounter, random: Callable[[], float]) -> None:
        self._counter = counter
        self._random = random
        self._base_block_size = 1
        self._last_count = counter.started  # at the last tick
        self._block_size = 1
        self._block_end = counter.started + 1

    def take_sample(self) -> int:
        """Sample the call that starts now. Return how many calls it represents, and choose the
        next."""
        block_size = self._block_size
        # The rate of calls may have increased since the last tick.
        self._start_block(
            self._block_end,
            max(self._base_block_size, (self._block_end - self._last_count) // SAMPLES_PER_SECOND),
        )
        return block_size

    def _start_block(self, start: int, block_size: int) -> None:
        self._block_size = block_size
        self._block_end = start + block_size
        self._counter.next_sample = start + int(self._random() * block_size)

    def tick(self) -> None:
        """Adapt the size of the blocks to the number of calls. Call this once per second."""
        started = self._counter.started
        self._base_block_size = (started - self._last_count) // SAMPLES_PER_SECOND + 1
        self._last_count = started
        # The rate of calls has decreased, so the next sample would take too long.
        if self._block_size > self._base_block_size:
            self._start_block(started, self._base_block_size)


KEY_FIELD: Final = 1
_OP_FIELDS: Final = (1, 2, 3)
_TXN_KEY_PATHS: Final = (
    ((1,), (3,)),
    ((2,), _OP_FIELDS, (KEY_FIELD,)),
    ((3,), _OP_FIELDS, (KEY_FIELD,)),
)

_KEY_FIELD_PATHS: Final[dict[str, tuple[tuple[tuple[int, ...], ...], ...]]] = {
    "/etcdserverpb.KV/Range": (((KEY_FIELD,),),),
    "/etcdserverpb.KV/RangeStream": (((KEY_FIELD,),),),
    "/etcdserverpb.KV/Put": (((KEY_FIELD,),),),
    "/etcdserverpb.KV/DeleteRange": (((KEY_FIELD,),),),
    "/etcdserverpb.KV/Txn": _TXN_KEY_PATHS,
    "/etcdserverpb.Watch/Watch": (((1,), (KEY_FIELD,)),),
    "/v3lockpb.Lock/Lock": (((KEY_FIELD,),),),
    "/v3lockpb.Lock/Unlock": (((KEY_FIELD,),),),
    "/v3electionpb.Election/Campaign": (((KEY_FIELD,),),),
    "/v3electionpb.Election/Leader": (((KEY_FIELD,),),),
    "/v3electionpb.Election/Observe": (((KEY_FIELD,),),),
}
"""Where to find the first key in the requests of a method: the field numbers that lead to each
possible location. In a transaction, the key can be in a comparison, or in an operation of either
branch."""


def extract_first_key(path: str, request: bytes) -> bytes:
    """Return the beginning of the first key in a request, or b"" if there is no key. The request
    may be truncated. protobuf's parsers would need all of it, and would copy the values."""
    for field_path in _KEY_FIELD_PATHS.get(path, ()):
        start, end = 0, len(request)
        for field_numbers in field_path:
            start, end = _find_field(request, start, end, field_numbers)
        if start < end:
            key = request[start : min(end, start + MAX_PREFIX_BYTES + 1)]
            # A single zero byte means all keys.
            return b"" if key == b"\0" else key
    return b""


def has_range_end(request: bytes) -> bool:
    """Whether an encoded request has a ``range_end``."""
    start, end = _find_field(request, 0, len(request), (2,))
    return start < end


def _find_field(
    data: bytes, offset: int, end: int, field_numbers: tuple[int, ...]
) -> tuple[int, int]:
    """Return the start and the end of the first field with one of these numbers. The range is empty
    if there is none, or if it does not contain bytes."""
    try:
        while offset < end:
            tag, offset = read_varint(data, offset)
            wire_type = tag & 7
            if wire_type == 2:
                size, offset = read_varint(data, offset)
                if tag >> 3 in field_numbers:
                    return offset, min(end, offset + size)
                offset += size
            elif wire_type == 0:
                offset = read_varint(data, offset)[1]
            else:
                break
    except IndexError:
        # The request was truncated within a varint.
        pass
    return end, end
