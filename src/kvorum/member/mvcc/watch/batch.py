"""Encodes a batch of changes as responses, only once for all of its watchers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import TypeAlias

from kvorum.common.types import Revision
from kvorum.member.mvcc.kv import create_and_version
from kvorum.member.mvcc.reading import Change
from kvorum.member.mvcc.watch.types import NO_DELETE, NO_PUT, PREV_KV, HeaderField, WatchLimits
from kvorum.member.mvcc.watch.wire import delete_event, put_event, put_event_with_prev

TOMBSTONE_KEY_SIZE = 18
"""The length of a delete's revision in bytes. A put's revision is one byte shorter."""

Previous: TypeAlias = Callable[[Change], bytes | None]
"""Returns the record that a change replaced or deleted, or None if there was none or it is
compacted."""


class Response:
    """A response with events, but without the watch_id, which is different for each watcher.

    ``front`` is the encoded header field. ``events`` contains the encoded events, and ``tail`` the
    same bytes joined together. ``first`` is the revision of the first event.

    A response without events is a placeholder for those from ``first`` on, which were too large to
    be encoded now. If ``is_too_large`` is set, they can never be.
    """

    def __init__(self, front: bytes, events: list[bytes], first: int) -> None:
        self.front = front
        self.events = events
        self.tail = events[0] if len(events) == 1 else b"".join(events)
        self.first = first
        self.is_too_large = False


class EventBatch:
    """The changes of consecutive revisions up to ``last``, in order.

    An event is encoded when it is first needed, and at most twice: with and without the previous
    value. Responses are cached by the kind of watcher and the changes that they contain.
    ``size`` counts the bytes that were encoded.
    """

    def __init__(
        self,
        changes: Sequence[Change],
        last: Revision,
        *,
        header: HeaderField,
        previous: Previous,
        limits: WatchLimits,
    ) -> None:
        self._changes = changes
        self._header = header
        self._previous = previous
        self._limits = limits
        self._limit = limits.response_bytes
        self.size = 0
        self._events: dict[int, bytes] = {}  # by position in the batch << 1 | PREV_KV
        self._cache: dict[object, list[Response]] = {}
        self.last = last
        self.front = header(last)
        assert not changes or self.rev(-1) <= last, (self.rev(-1), last)

    def rev(self, i: int) -> int:
        """Return the main revision of the change at position ``i`` in the batch."""
        return int.from_bytes(self._changes[i][0][:8], "big")

    def responses(self, kind: int, places: Sequence[int]) -> list[Response]:
        """Return the responses for watchers of ``kind`` to the changes at the positions ``places``.

        The result is empty if all changes are filtered out, and contains several responses if one
        would be too large. There must be at least one position.
        """
        # Fragments are made from the same events, so they do not need separate responses.
        kind &= PREV_KV | NO_PUT | NO_DELETE  # the three lowest bits
        # A number is faster to look up than a tuple. The dict can contain both kinds of keys.
        key = kind | places[0] << 3 if len(places) == 1 else (kind, *places)
        known = self._cache.get(key)
        if known is None:
            known = self._cache[key] = self._build(kind, places)
            for response in known:
                self.size += len(response.tail)
        return known

    def _build(self, kind: int, places: Sequence[int]) -> list[Response]:
        """Create the responses for one kind of watchers and the changes at ``places``."""
        if kind & (NO_PUT | NO_DELETE):
            places = [i for i in places if not kind & self._dropped_by(i)]
            if not places:
                return []
        prev_kv = kind & PREV_KV
        first = self.rev(places[0])
        if len(places) == 1:  # by far the most common case
            return [Response(self.front, [self._event(places[0], prev_kv)], first)]
        if not prev_kv:
            return self._pack([self._event(i, 0) for i in places], places, self.front)
        # Previous values can be far larger than the changes, such as those of deleted keys.
        limits = self._limits
        events: list[bytes] = []
        size = checked = 0
        for at, place in enumerate(places):
            if size > limits.slice_bytes:
                rev = self.rev(place)
                if rev != self.rev(places[at - 1]):
                    return self._until(rev, events, places)
                checked = checked or size
                if size - checked > limits.revision_bytes:
                    return self._until(rev, events, places, is_too_large=True)
            events.append(self._event(place, PREV_KV))
            size += len(events[-1])
        return self._pack(events, places, self.front)

    def _until(
        self, rev: int, events: list[bytes], places: Sequence[int], *, is_too_large: bool = False
    ) -> list[Response]:
        """Return the responses for the events before ``rev``, and a placeholder for the rest."""
        rest = Response(b"", [], rev)
        rest.is_too_large = is_too_large
        before = [place for place in places if self.rev(place) < rev]
        if is_too_large:
            self.size += sum(map(len, events))
            self._events.clear()
        if not before:
            return [rest]
        front = self._header(Revision(self.rev(before[-1])))
        return [*self._pack(events[: len(before)], before, front), rest]

    def _pack(self, events: list[bytes], places: Sequence[int], front: bytes) -> list[Response]:
        """Return the responses with these events. The last one gets the header ``front``."""
        if sum(map(len, events)) <= self._limit:
            return [Response(front, events, self.rev(places[0]))]
        return self._split(events, [self.rev(i) for i in places], front)

    def _dropped_by(self, i: int) -> int:
        """Return the filter that excludes the change at position ``i``."""
        return NO_DELETE if len(self._changes[i][0]) == TOMBSTONE_KEY_SIZE else NO_PUT

    def _event(self, i: int, prev_kv: int) -> bytes:
        """Return the event for the change at position ``i``, and encode it if this is the first
        use."""
        known = self._events.get(i << 1 | prev_kv)
        if known is None:
            known = self._events[i << 1 | prev_kv] = self._encode(self._changes[i], prev_kv)
        return known

    def _encode(self, change: Change, prev_kv: int) -> bytes:
        """Encode a change as an event."""
        prev = self._previous(change) if prev_kv else None
        if len(change[0]) == TOMBSTONE_KEY_SIZE:
            return delete_event(change[2], int.from_bytes(change[0][:8], "big"), prev)
        # A put that creates a key has no previous value, even if the same transaction deleted the
        # key just before.
        if prev is None or create_and_version(change[2])[1] == 1:
            return put_event(change[2])
        return put_event_with_prev(change[2], prev)

    def _split(self, events: list[bytes], revs: list[int], last_front: bytes) -> list[Response]:
        """Split the events into several responses.

        Only a single revision can exceed the limit. Each response ends with the last event of a
        revision, and its header contains that revision. A client that resumes from there misses
        nothing.
        """
        cuts = [0]
        size = 0
        for start, stop in _runs(revs):
            run = sum(map(len, events[start:stop]))
            # A revision that exceeds the limit gets a separate response.
            if size and size + run > self._limit:
                cuts.append(start)
                size = 0
            size += run
        cuts.append(len(events))
        responses = []
        for start, stop in pairwise(cuts):
            last = stop == len(events)
            front = last_front if last else self._header(Revision(revs[stop - 1]))
            responses.append(Response(front, events[start:stop], revs[start]))
        return responses


def _runs(revs: list[int]) -> list[tuple[int, int]]:
    """Return the start and end of each run of equal revisions."""
    starts = [i for i, rev in enumerate(revs) if not i or rev != revs[i - 1]]
    return list(zip(starts, [*starts[1:], len(revs)], strict=True))
