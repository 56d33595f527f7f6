"""Derives what a history reveals about individual revisions, regardless of the order of its
operations.

Every response contains revisions: its own, in the header, and those at which the returned pairs
were written. Together, the responses show which operation made most revisions, what some revisions
changed, and at which revisions a key did *not* change. The search for an order skips everything
that contradicts this. An example::

    get a -> revision 9, a written at 4        so nothing between 5 and 9 has changed a
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain
from operator import itemgetter

from kvorum.testing.history import (
    Delete,
    DeleteResult,
    Event,
    Get,
    GetResult,
    KeyValue,
    Operation,
    Put,
    PutResult,
    Request,
    Result,
    Revoke,
    Txn,
    TxnResult,
)
from kvorum.testing.kv_model import KeyspaceState, apply_request, results_match


class RevisionConstraints:
    """Facts that follow from a history, from the events that watches received, and from what
    members ``applied``. The latter contains all events of some revisions, which have therefore
    changed nothing else.

    - ``writer_by_revision``: the operation that made a revision, if a response shows it.
    - ``conflict``: how two responses contradict each other, or "" if none do.
    - ``max_revision``: the highest revision that any client has seen, or 0 in a history without
      revisions.
    - ``all_results_have_revisions``: every result includes its revision, so none is newer than
      ``max_revision``.

    These facts are only used to rule orders out. An order that they allow must still explain every
    result.
    """

    def __init__(
        self,
        history: Iterable[Operation],
        events: Iterable[Event],
        applied: Mapping[int, Sequence[Event]],
    ) -> None:
        self.writer_by_revision: dict[int, Operation] = {}
        self.conflict = ""
        self.max_revision = 0
        self.all_results_have_revisions = True
        self.applied = applied
        self._written: dict[int, dict[bytes, KeyValue | None]] = {}
        """The pairs that were seen to be written, by revision and key. None means a deletion."""
        self._unchanged_spans: dict[bytes, list[tuple[int, int]]] = {}
        """Pairs of revisions (a, b) by key: the key was written at a, and seen unchanged at b."""
        self._reads_at: dict[int, list[Operation]] = {}
        """The reads whose results show the state at exactly this revision."""
        for operation in history:
            if operation.result is not None:
                self._add_operation(operation, operation.result)
        for event in events:
            self._add_event(event, "as")
        for event in chain.from_iterable(applied.values()):
            self._add_event(event, "applied as")
        self._changed_keys = {
            revision: {event.kv.key for event in revision_events}
            for revision, revision_events in applied.items()
        }
        self._unchanged = {
            key: _RevisionIntervalSet(spans) for key, spans in self._unchanged_spans.items()
        }

    def _add_operation(self, operation: Operation, result: Result) -> None:
        revision = result.revision
        request = operation.request
        if revision:
            self.max_revision = max(self.max_revision, revision)
            if has_modified_keys(request, result):
                self._record_revision_writer(revision, operation)
        else:
            # Without a revision in the response, the time of a read is only known if it requested
            # an old revision.
            self.all_results_have_revisions = False
        if isinstance(request, Get) and isinstance(result, GetResult):
            if 0 < revision < request.revision:
                self._record_conflict(f"a member read a revision it had not reached: {operation}")
            # Reads of an old revision, and serializable reads, show the state at another moment
            # than their own. The search compares all others at their position in the order.
            read_at = request.revision or (revision if request.serializable else 0)
            if read_at:
                self._reads_at.setdefault(read_at, []).append(operation)
                self.max_revision = max(self.max_revision, read_at)
            seen_at = read_at or revision
        else:
            # A write may itself have changed the pairs that it returns.
            seen_at = revision - 1
        for kv in _iter_result_kvs(result):
            if kv.mod:
                self._record_write(kv.key, kv.mod, kv)
                if kv.mod < seen_at:
                    self._unchanged_spans.setdefault(kv.key, []).append((kv.mod, seen_at))

    def _record_revision_writer(self, revision: int, operation: Operation) -> None:
        other = self.writer_by_revision.setdefault(revision, operation)
        if other is not operation:
            self._record_conflict(f"two writes have revision {revision}:\n  {other}\n  {operation}")

    def _add_event(self, event: Event, label: str) -> None:
        written = None if event.kind == "delete" else event.kv
        self._record_write(event.kv.key, event.kv.mod, written, label)

    def _record_write(
        self, key: bytes, revision: int, kv: KeyValue | None, label: str = "as"
    ) -> None:
        self.max_revision = max(self.max_revision, revision)
        written = self._written.setdefault(revision, {})
        if written.setdefault(key, kv) != kv:
            seen = f"revision {revision} of {key!r} was seen as {written[key]}"
            self._record_conflict(f"{seen} and {label} {kv}")

    def _record_conflict(self, conflict: str) -> None:
        self.conflict = self.conflict or conflict

    def find_contradiction(
        self, state: KeyspaceState, changed: Sequence[bytes], since: float
    ) -> str:
        """Return why ``state``, reached by changing the keys ``changed`` at time ``since`` or
        later, cannot have existed. Return an empty string if nothing contradicts it."""
        revision = state.revision
        applied_keys = self._changed_keys.get(revision)
        if changed and applied_keys is not None and applied_keys != set(changed):
            keys = sorted(set(changed))
            return (
                f"revision {revision} would change {keys}, but was applied to"
                f" {sorted(applied_keys)}"
            )
        for key in changed:
            spans = self._unchanged.get(key)
            if spans is not None and spans.contains(revision):
                return f"{key!r} would change at revision {revision}, but was seen unchanged"
        for key, kv in self._written.get(revision, {}).items():
            model_kv = state.pairs.get(key)
            if model_kv != kv:
                return f"at revision {revision} {key!r} would be {model_kv}, but was seen as {kv}"
        for operation in self._reads_at.get(revision, ()):
            if operation.end < since:
                return f"revision {revision} did not exist yet when it was read: {operation}"
            if not _is_read_consistent_with_state(state, operation):
                return f"the state at revision {revision} does not match what was read: {operation}"
        return ""


def find_revision_order_violation(history: Iterable[Operation]) -> list[Operation]:
    """Return two operations that prove a history wrong without a search, or an empty list.

    The second operation started after the first had ended. Yet its response has an older revision,
    or the same one although it wrote something.
    """
    completed = [(op, op.result) for op in history if op.result is not None and op.result.revision]
    # A serializable read may return an old state.
    completed = [pair for pair in completed if not is_serializable_read(pair[0].request)]
    ended = sorted(completed, key=lambda pair: pair[0].end)
    newest: list[Operation] = []
    revision = index = 0
    for operation, result in sorted(completed, key=lambda pair: pair[0].start):
        while index < len(ended) and ended[index][0].end < operation.start:
            if ended[index][1].revision > revision:
                newest, revision = [ended[index][0]], ended[index][1].revision
            index += 1
        if newest and result.revision < revision + has_modified_keys(operation.request, result):
            return [*newest, operation]
    return []


def is_serializable_read(request: Request) -> bool:
    """Whether a request is a read whose result can be any earlier state."""
    return isinstance(request, Get) and request.serializable


class _RevisionIntervalSet:
    """Spans of revisions. Each one starts after its first revision and includes its last: (first,
    last]."""

    def __init__(self, spans: list[tuple[int, int]]) -> None:
        spans.sort(key=itemgetter(1))
        self._lasts = [last for _, last in spans]
        # At i, the lowest `first` of span i and of all spans that end later. For the spans (2, 5]
        # and (1, 7], the lasts are 5 and 7, and the firsts 1 and 1.
        self._firsts = list(accumulate((first for first, _ in reversed(spans)), min))[::-1]

    def contains(self, revision: int) -> bool:
        """Whether the revision is in one of the spans."""
        index = bisect_left(self._lasts, revision)
        return index < len(self._lasts) and self._firsts[index] < revision


class RevisionWriterFinder:
    """Finds the operations that may have made a revision, based on the events that were applied at
    it. Operations are numbered by their position in the sequence."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._all = range(len(operations))
        self._puts: dict[tuple[bytes, bytes], list[int]] = {}
        self._deletes: list[int] = []
        for index, operation in enumerate(operations):
            parts = list(_flatten_request(operation.request))
            for put in {(part.key, part.value) for part in parts if isinstance(part, Put)}:
                self._puts.setdefault(put, []).append(index)
            if any(isinstance(part, Delete | Revoke) for part in parts):
                self._deletes.append(index)

    def find_candidates(self, events: Sequence[Event]) -> Sequence[int]:
        """Return the operations that may have made these events, which all belong to one revision.
        Without events, nothing is known, and any operation may have made the revision."""
        if not events:
            return self._all
        event = events[0]
        if event.kind == "delete":
            return self._deletes
        return self._puts.get((event.kv.key, event.kv.value), ())


def has_modified_keys(request: Request, result: Result) -> bool:
    """Whether the response shows that the request changed something. The response to a `Revoke`
    never does, because it does not say whether the lease had keys."""
    if isinstance(request, Put):
        return True
    if isinstance(request, Delete) and isinstance(result, DeleteResult):
        return result.deleted > 0
    if isinstance(request, Txn) and isinstance(result, TxnResult):
        branch = request.success if result.succeeded else request.failure
        return any(map(has_modified_keys, branch, result.results))
    return False


def iter_key_ranges(request: Request) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ranges in a request, as (key, end)."""
    if isinstance(request, Txn):
        for compare in request.compares:
            yield compare.key, compare.end
        for nested in request.success + request.failure:
            yield from iter_key_ranges(nested)
    elif isinstance(request, Get | Delete):
        yield request.key, request.end
    elif isinstance(request, Put):
        yield request.key, b""


def _flatten_request(request: Request) -> Iterator[Request]:
    """Yield the request itself, or the requests inside a transaction."""
    if isinstance(request, Txn):
        for nested in request.success + request.failure:
            yield from _flatten_request(nested)
    else:
        yield request


def _iter_result_kvs(result: Result) -> Iterator[KeyValue]:
    """Yield all pairs in a response."""
    if isinstance(result, GetResult):
        yield from result.kvs
    elif isinstance(result, DeleteResult):
        yield from result.prev
    elif isinstance(result, PutResult):
        if result.prev is not None:
            yield result.prev
    elif isinstance(result, TxnResult):
        for nested in result.results:
            yield from _iter_result_kvs(nested)


def _is_read_consistent_with_state(state: KeyspaceState, operation: Operation) -> bool:
    """Whether a read of this state would return the result that the client received."""
    actual = operation.result
    assert isinstance(actual, GetResult)
    expected = apply_request(state, operation.request).result
    assert isinstance(expected, GetResult)
    return results_match(
        GetResult(0, expected.kvs, expected.count), GetResult(0, actual.kvs, actual.count)
    )
