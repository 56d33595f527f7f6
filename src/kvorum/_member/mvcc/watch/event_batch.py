"""Encodes a batch of changes as responses, only once for all of its watchers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import TypeAlias

from kvorum._common.step_timer import StepTimer
from kvorum._common.types import Revision
from kvorum._member.mvcc.kv_codec import decode_create_rev_and_version
from kvorum._member.mvcc.revision import main_revision
from kvorum._member.mvcc.store_reader import KeyChange
from kvorum._member.mvcc.watch.response_encoding import (
    encode_delete_event,
    encode_put_event,
    encode_put_event_with_prev,
)
from kvorum._member.mvcc.watch.types import NO_DELETE, NO_PUT, PREV_KV, HeaderEncoder, WatchLimits

TOMBSTONE_KEY_SIZE = 18
"""The length of a delete's revision in bytes. A put's revision is one byte shorter."""

PrevKvLookup: TypeAlias = Callable[[KeyChange], bytes | None]
"""Returns the record that a change replaced or deleted, or None if there was none or it is
compacted."""


class EncodedWatchResponse:
    """A response with events, but without the watch_id, which is different for each watcher.

    ``header`` is the encoded header field. ``events`` contains the encoded events, and ``size`` is
    their size in bytes. An item may consist of several events, whose total is ``event_count``.
    ``first_rev`` is the revision of the first event.

    A response without events is a placeholder for those from ``first_rev`` on, which were too large
    or too slow to be encoded now. If ``is_too_large`` is set, they can never be.
    """

    def __init__(self, header: bytes, events: list[bytes], first_rev: int) -> None:
        self.header = header
        self.events = events
        self.event_count = len(events)
        self.size = sum(len(event) for event in events)
        self.first_rev = first_rev
        self.is_too_large = False
        self._id_field = self._message = self._body = b""

    def encode(self, id_field: bytes) -> bytes:
        """Return the complete message for a watcher. Most streams have only one watcher, so their
        IDs are equal, and they share a single copy of the events."""
        if not self._message:
            self._id_field = id_field
            self._message = (
                b"%b%b%b" % (self.header, id_field, self.events[0])
                if len(self.events) == 1
                else b"".join([self.header, id_field, *self.events])
            )
        if id_field == self._id_field:
            return self._message
        self._body = self._body or self._message[-self.size :]
        return b"%b%b%b" % (self.header, id_field, self._body)


class EventBatch:
    """The changes of consecutive revisions up to ``last_rev``, in order.

    An event is encoded when it is first needed, and at most twice: with and without the previous
    value. Responses are cached by the watcher's flags and the changes that they contain.
    ``encoded_bytes`` counts the bytes that were encoded. ``slow_revs`` has the revisions in the
    middle of which the time for reading previous values from the disk ran out.
    """

    def __init__(
        self,
        changes: Sequence[KeyChange],
        last_rev: Revision,
        *,
        encode_header: HeaderEncoder,
        get_prev_kv: PrevKvLookup,
        limits: WatchLimits,
    ) -> None:
        self._changes = changes
        self._encode_header = encode_header
        self._get_prev_kv = get_prev_kv
        self._limits = limits
        self._max_response_bytes = limits.response_bytes
        self.encoded_bytes = 0
        self.slow_revs: set[int] = set()
        self._timer = StepTimer()
        self._events: dict[int, bytes] = {}  # by position in the batch << 1 | PREV_KV
        self._cache: dict[object, list[EncodedWatchResponse]] = {}
        self.last_rev = last_rev
        self.header = encode_header(last_rev)
        assert not changes or self.revision_at(-1) <= last_rev, (self.revision_at(-1), last_rev)

    def is_exhausted(self, flags: int) -> bool:
        """Whether more watchers with these flags have to wait for a later step."""
        if self.encoded_bytes > self._limits.step_bytes:
            return True
        return bool(flags & PREV_KV) and self.is_late()

    def is_late(self) -> bool:
        """Whether reading previous values from the disk has used up the time for a step."""
        return self._timer.is_over()

    def revision_at(self, i: int) -> int:
        """Return the main revision of the change at position ``i`` in the batch."""
        return main_revision(self._changes[i][0])

    def get_responses(self, flags: int, positions: Sequence[int]) -> list[EncodedWatchResponse]:
        """Return the responses to the changes at ``positions``, for watchers with these ``flags``.

        The result is empty if all changes are filtered out, and contains several responses if one
        would be too large. There must be at least one position.
        """
        # Fragments are made from the same events, so they do not need separate responses.
        flags &= PREV_KV | NO_PUT | NO_DELETE  # the three lowest bits
        # A number is faster to look up than a tuple. The dict can contain both kinds of keys.
        key = flags | positions[0] << 3 if len(positions) == 1 else (flags, *positions)
        responses = self._cache.get(key)
        if responses is None:
            responses = self._cache[key] = self._build_responses(flags, positions)
            for response in responses:
                self.encoded_bytes += response.size
        return responses

    def _build_responses(self, flags: int, positions: Sequence[int]) -> list[EncodedWatchResponse]:
        """Create the responses to the changes at ``positions``, for watchers with these
        ``flags``."""
        if flags & (NO_PUT | NO_DELETE):
            positions = [i for i in positions if not flags & self._filter_flag_for(i)]
            if not positions:
                return []
        prev_kv = flags & PREV_KV
        first_rev = self.revision_at(positions[0])
        if len(positions) == 1:  # by far the most common case
            return [
                EncodedWatchResponse(
                    self.header, [self._get_encoded_event(positions[0], prev_kv)], first_rev
                )
            ]
        if not prev_kv:
            return self._pack_responses(
                [self._get_encoded_event(i, 0) for i in positions], positions, self.header
            )
        # Previous values can be far larger than the changes, such as those of deleted keys.
        limits = self._limits
        events: list[bytes] = []
        size = baseline = 0
        for index, position in enumerate(positions):
            if index and self.is_late():
                rev = self.revision_at(position)
                if rev == self.revision_at(positions[0]):
                    self.slow_revs.add(rev)
                return self._build_partial_responses(rev, events, positions)
            if size > 3 * limits.slice_bytes:  # a slice of updates usually doubles in size
                rev = self.revision_at(position)
                if rev != self.revision_at(positions[index - 1]):
                    return self._build_partial_responses(rev, events, positions)
                baseline = baseline or size
                if size - baseline > limits.revision_bytes:
                    return self._build_partial_responses(rev, events, positions, is_too_large=True)
            events.append(self._get_encoded_event(position, PREV_KV))
            size += len(events[-1])
        return self._pack_responses(events, positions, self.header)

    def _build_partial_responses(
        self, rev: int, events: list[bytes], positions: Sequence[int], *, is_too_large: bool = False
    ) -> list[EncodedWatchResponse]:
        """Return the responses for the events before ``rev``, and a placeholder for the rest."""
        placeholder = EncodedWatchResponse(b"", [], rev)
        placeholder.is_too_large = is_too_large
        earlier = [position for position in positions if self.revision_at(position) < rev]
        if is_too_large:
            self.encoded_bytes += sum(map(len, events))
            self._events.clear()
        if not earlier:
            return [placeholder]
        header = self._encode_header(Revision(self.revision_at(earlier[-1])))
        return [*self._pack_responses(events[: len(earlier)], earlier, header), placeholder]

    def _pack_responses(
        self, events: list[bytes], positions: Sequence[int], header: bytes
    ) -> list[EncodedWatchResponse]:
        """Return the responses with these events. The last response gets ``header``."""
        if sum(map(len, events)) <= self._max_response_bytes:
            return [EncodedWatchResponse(header, events, self.revision_at(positions[0]))]
        return self._split_into_responses(events, [self.revision_at(i) for i in positions], header)

    def _filter_flag_for(self, i: int) -> int:
        """Return the filter that excludes the change at position ``i``."""
        return NO_DELETE if len(self._changes[i][0]) == TOMBSTONE_KEY_SIZE else NO_PUT

    def _get_encoded_event(self, i: int, prev_kv: int) -> bytes:
        """Return the event for the change at position ``i``, and encode it if this is the first
        use."""
        event = self._events.get(i << 1 | prev_kv)
        if event is None:
            event = self._events[i << 1 | prev_kv] = self._encode_event(self._changes[i], prev_kv)
        return event

    def _encode_event(self, change: KeyChange, prev_kv: int) -> bytes:
        """Encode a change as an event."""
        prev = self._get_prev_kv(change) if prev_kv else None
        if len(change[0]) == TOMBSTONE_KEY_SIZE:
            return encode_delete_event(change[2], int.from_bytes(change[0][:8], "big"), prev)
        # A put that creates a key has no previous value, even if the same transaction deleted the
        # key just before.
        if prev is None or decode_create_rev_and_version(change[2])[1] == 1:
            return encode_put_event(change[2])
        return encode_put_event_with_prev(change[2], prev)

    def _split_into_responses(
        self, events: list[bytes], revs: list[int], last_header: bytes
    ) -> list[EncodedWatchResponse]:
        """Split the events into several responses.

        Only a single revision can exceed the limit. Each response ends with the last event of a
        revision, and its header contains that revision. A client that resumes from there misses
        nothing.
        """
        boundaries = [0]
        size = 0
        for start, stop in _find_revision_runs(revs):
            run_size = sum(map(len, events[start:stop]))
            # A revision that exceeds the limit gets a separate response.
            if size and size + run_size > self._max_response_bytes:
                boundaries.append(start)
                size = 0
            size += run_size
        boundaries.append(len(events))
        responses = []
        for start, stop in pairwise(boundaries):
            is_last = stop == len(events)
            header = last_header if is_last else self._encode_header(Revision(revs[stop - 1]))
            responses.append(EncodedWatchResponse(header, events[start:stop], revs[start]))
        return responses


def _find_revision_runs(revs: list[int]) -> list[tuple[int, int]]:
    """Return the start and end of each run of equal revisions."""
    starts = [i for i, rev in enumerate(revs) if not i or rev != revs[i - 1]]
    return list(zip(starts, [*starts[1:], len(revs)], strict=True))
