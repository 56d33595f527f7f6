"""Checks whether the history of an etcd cluster's clients is linearizable.

::

    result = check(history)
    assert result.ok, result.explanation

A history is linearizable if each operation can be assigned one moment between its start and its
end, so that all results are those of `kv_model` if the operations happen at these moments (Herlihy
and Wing, 1990)::

    client 1   |--- put a=1 ---|
    client 2           |- get a -> nothing -|
    client 3                      |- get a -> 1 -|        an order that explains it: 2, 1, 3

The search is Wing and Gong's in the form of Lowe ("Testing for linearizability", 2017): depth first
over the operations in flight, remembering which sets of operations with which state were tried.
etcd's revisions make it fast, because they order all writes, and show between which two writes a
read lies. Only if no response has a certain revision does the operation that made it have to be
searched for. In a history without revisions, keys that no operation connects are checked
separately.

Members can report what they applied at a revision (``applied``). That shows which operation made
the revision, even if many outcomes are unknown. It is only used to rule orders out: the order that
is found must still explain all results, and respect their start and end times.

If a history has revisions, it must contain every write to the key space, including expired leases
(as `Revoke` with an unknown outcome). Serializable reads are not part of the order. They are
compared with the state at their revision.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvorum.testing.history import Event, Get, Operation, Revoke, Txn, is_key_in_range
from kvorum.testing.kv_model import KeyspaceState, apply_request, derive_watch_events, results_match
from kvorum.testing.linearizability_search_list import UnlinearizedOperationList
from kvorum.testing.revision_constraints import (
    RevisionConstraints,
    RevisionWriterFinder,
    find_revision_order_violation,
    has_modified_keys,
    is_serializable_read,
    iter_key_ranges,
)
from kvorum.testing.watch_guarantees import EventsByRevision

MAX_STEPS: Final = 2_000_000
"""How many operations are tried on a state before the search gives up."""
MAX_EXPLANATION_ITEMS: Final = 12
"""The maximum number of operations and keys in an explanation."""


class SearchLimitExceededError(Exception):
    """Raised when the search gives up. It can take exponential time if the outcomes of many
    operations are unknown."""


@dataclass(frozen=True, slots=True)
class LinearizabilityResult:
    """Whether a history is linearizable, and why.

    If it is, ``order`` is an order that explains it, and ``events`` contains the changes of each
    revision in that order. Without revisions, there are no events, and the order consists of
    separate parts for keys that no operation connects.

    If it is not, ``explanation`` says why, and ``window`` contains the operations that show it.
    """

    ok: bool
    order: list[Operation] = field(default_factory=list)
    events: dict[int, tuple[Event, ...]] = field(default_factory=dict)
    explanation: str = ""
    window: list[Operation] = field(default_factory=list)


def check(
    history: Iterable[Operation],
    *,
    initial: KeyspaceState | None = None,
    events: Iterable[Event] = (),
    applied: EventsByRevision | None = None,
    max_steps: int = MAX_STEPS,
) -> LinearizabilityResult:
    """Check a history that started in the state ``initial``, which is the empty key space by
    default.

    Optional evidence makes the check stricter and faster: ``events`` that watches received, and
    ``applied``, which contains all events of some revisions as members applied them.

    Raises SearchLimitExceededError if there is no result after ``max_steps`` steps.
    """
    operations = list(history)
    constraints = RevisionConstraints(operations, events, applied or {})
    if constraints.conflict:
        return LinearizabilityResult(False, explanation=constraints.conflict)
    misordered = find_revision_order_violation(operations)
    if misordered:
        text = (
            "the second of these started after the first had ended, but its revision is not newer:"
        )
        return LinearizabilityResult(
            False,
            explanation="\n".join([text, *(f"  {op}" for op in misordered)]),
            window=misordered,
        )
    start = initial or KeyspaceState()
    if constraints.max_revision:
        return _LinearizationSearch(operations, constraints, start, max_steps).run()
    order: list[Operation] = []
    for part in partition_history_by_key(operations):
        result = _LinearizationSearch(part, constraints, start, max_steps).run()
        if not result.ok:
            return result
        order += result.order
    return LinearizabilityResult(True, order)


def partition_history_by_key(history: Sequence[Operation]) -> list[list[Operation]]:
    """Group operations so that no two groups share a key. The history is linearizable if and only
    if each group is (Herlihy and Wing, locality).

    For example, a transaction on ``a`` and ``b`` puts all operations on these keys into one group.
    """
    all_keys = sorted(
        {key for op in history for key, end in iter_key_ranges(op.request) if not end}
    )
    parent = {key: key for key in all_keys}

    def find_root(key: bytes) -> bytes:
        # Path halving keeps the trees flat (union-find).
        while parent[key] != key:
            parent[key] = key = parent[parent[key]]
        return key

    touched: list[list[bytes]] = []
    for op in history:
        keys = [
            k
            for lo, hi in iter_key_ranges(op.request)
            for k in all_keys
            if is_key_in_range(k, lo, hi)
        ]
        # The keys of a lease are not known here, and a revision depends on the writes to all keys.
        if isinstance(op.request, Revoke) or _has_revision_compare(op.request):
            keys = all_keys
        # Operations without any key belong together.
        touched.append(keys or [b""])
        parent.setdefault(touched[-1][0], touched[-1][0])
        for key in keys[1:]:
            parent[find_root(key)] = find_root(keys[0])
    parts: dict[bytes, list[Operation]] = {}
    for op, keys in zip(history, touched, strict=True):
        parts.setdefault(find_root(keys[0]), []).append(op)
    return list(parts.values())


def _has_revision_compare(request: object) -> bool:
    """Whether the outcome of a request depends on revisions, and so on the writes to all keys."""
    return isinstance(request, Txn) and any(
        compare.target in ("create", "mod") and compare.operand for compare in request.compares
    )


class _LinearizationStep(NamedTuple):
    """An operation that can come next, and the state after it.

    ``operation_index`` is its position among the operations with a result; -1 - i represents the
    i-th operation without one. ``since`` is the earliest time at which the state after it can have
    been reached.
    """

    operation_index: int
    operation: Operation
    state: KeyspaceState
    changed: tuple[bytes, ...]
    since: float


class _LinearizationSearch:
    """A depth-first search with one level for each operation. It has its own stack, because
    Python's would not be deep enough."""

    def __init__(
        self,
        history: Sequence[Operation],
        constraints: RevisionConstraints,
        initial: KeyspaceState,
        max_steps: int,
    ) -> None:
        self._constraints = constraints
        self._initial = initial
        self._steps_left = max_steps
        completed = [
            op for op in history if op.result is not None and not is_serializable_read(op.request)
        ]
        # A read without a response proves nothing.
        indeterminate = [
            op for op in history if op.result is None and not isinstance(op.request, Get)
        ]
        self._completed = sorted(completed, key=lambda op: op.start)
        self._indeterminate = sorted(indeterminate, key=lambda op: op.start)
        self._pending = UnlinearizedOperationList([(op.start, op.end) for op in self._completed])
        self._candidate_writers = RevisionWriterFinder(self._indeterminate)
        # One bit for each operation of `_indeterminate` that is in `_path`.
        self._used_mask = 0
        self._path: list[_LinearizationStep] = []
        self._visited: set[tuple[int, int, KeyspaceState]] = set()
        """The operations taken, as bits, and the state that they led to. No such pair is tried
        twice."""
        # For the explanation: the largest number of completed operations that ever fit, and where.
        self._max_depth = -1
        self._deepest_dead_end: tuple[list[_LinearizationStep], KeyspaceState, list[int]] = (
            [],
            initial,
            [],
        )

    # The search

    def run(self) -> LinearizabilityResult:
        reason = self._constraints.find_contradiction(self._initial, (), -float("inf"))
        if reason:
            return LinearizabilityResult(False, explanation=reason)
        if not self._find_order():
            return self._build_failure_result()
        events = {}
        before = self._initial
        for move in self._path:
            if move.changed and self._constraints.max_revision:
                events[move.state.revision] = derive_watch_events(before, move.state, move.changed)
            before = move.state
        return LinearizabilityResult(True, [move.operation for move in self._path], events)

    def _find_order(self) -> bool:
        stack = [self._iter_candidate_moves(self._initial, -float("inf"))]
        while not self._is_done():
            move = next(stack[-1], None)
            if move is not None:
                self._push_move(move)
                stack.append(self._iter_candidate_moves(move.state, move.since))
                continue
            self._record_dead_end()
            stack.pop()
            if not stack:
                return False
            self._undo_last_move()
        return True

    def _is_done(self) -> bool:
        """Whether all results are explained, and all revisions that clients have seen are made."""
        state = self._path[-1].state if self._path else self._initial
        return not self._pending.remaining and state.revision >= self._constraints.max_revision

    def _push_move(self, move: _LinearizationStep) -> None:
        self._path.append(move)
        if move.operation_index >= 0:
            self._pending.remove(move.operation_index)
        else:
            self._used_mask |= 1 << (-1 - move.operation_index)

    def _undo_last_move(self) -> None:
        move = self._path.pop()
        if move.operation_index >= 0:
            self._pending.restore(move.operation_index)
        else:
            self._used_mask &= ~(1 << (-1 - move.operation_index))

    def _iter_candidate_moves(
        self, state: KeyspaceState, since: float
    ) -> Iterator[_LinearizationStep]:
        """Yield the moves that are worth trying from here.

        An operation that fits and changes nothing is taken immediately, without an alternative,
        because it excludes no other. Of the others, if a response has the next revision, only its
        operation can come next.
        """
        choices = []
        for index in list(self._pending):
            move = self._try_completed_operation(state, since, self._completed[index], index)
            if move is not None and not move.changed:
                yield move
                return
            if move is not None:
                choices.append(move)
        writer = self._constraints.writer_by_revision.get(state.revision + 1)
        if writer is not None:
            choices = [move for move in choices if move.operation is writer]
        else:
            choices += self._iter_indeterminate_moves(state, since)
        # A single choice costs little, and would only fill the memory of the search.
        if len(choices) < 2 or self._mark_visited(state):
            yield from choices

    def _mark_visited(self, state: KeyspaceState) -> bool:
        """Mark this combination of chosen operations and state as visited. Return whether it was
        new."""
        key = (self._pending.removed_mask, self._used_mask, state)
        if key in self._visited:
            return False
        self._visited.add(key)
        return True

    def _try_completed_operation(
        self, state: KeyspaceState, since: float, operation: Operation, index: int
    ) -> _LinearizationStep | None:
        actual = operation.result
        assert actual is not None
        next_revision = state.revision + has_modified_keys(operation.request, actual)
        if isinstance(operation.request, Revoke):
            # The response does not say whether the lease had keys, so only
            # `_describe_result_mismatch` checks it.
            next_revision = actual.revision
        if actual.revision not in (0, next_revision) or self._describe_result_mismatch(
            state, operation
        ):
            return None
        return self._build_move(state, since, operation, index)

    def _iter_indeterminate_moves(
        self, state: KeyspaceState, since: float
    ) -> Iterator[_LinearizationStep]:
        """Yield the moves of operations with an unknown outcome. Only those that change something
        matter, because the others need not have happened. Nor does any need to come after the last
        revision that was seen."""
        constraints = self._constraints
        if constraints.all_results_have_revisions and state.revision >= constraints.max_revision:
            return
        deadline = self._pending.get_earliest_end_time()
        for index in self._candidate_writers.find_candidates(
            constraints.applied.get(state.revision + 1, ())
        ):
            operation = self._indeterminate[index]
            if operation.start > deadline:
                return  # the others started even later, because all are sorted by their start
            if not self._used_mask >> index & 1:
                move = self._build_move(state, since, operation, -1 - index)
                if move is not None and move.changed:
                    yield move

    def _build_move(
        self, state: KeyspaceState, since: float, operation: Operation, index: int
    ) -> _LinearizationStep | None:
        """Return the move of an operation, or None if the constraints rule out the state after
        it."""
        self._steps_left -= 1
        if self._steps_left < 0:
            raise SearchLimitExceededError(
                "too many outcomes in this history are unknown to decide it within max_steps"
            )
        outcome = apply_request(state, operation.request)
        # Whatever follows in the order has happened after the start of this operation. This is not
        # certain for an operation that changed nothing and has no revision: `_iter_candidate_moves`
        # takes it as soon as it fits, although it may have happened later.
        if outcome.changed or (operation.result is not None and operation.result.revision):
            since = max(since, operation.start)
        if outcome.changed and self._constraints.find_contradiction(
            outcome.state, outcome.changed, since
        ):
            return None
        return _LinearizationStep(index, operation, outcome.state, outcome.changed, since)

    def _describe_result_mismatch(self, state: KeyspaceState, operation: Operation) -> str:
        """Return the difference between an operation's result and the one that it would have at
        ``state``, or an empty string if there is none."""
        actual, request = operation.result, operation.request
        assert actual is not None
        if isinstance(request, Get) and request.revision:
            # `RevisionConstraints.find_contradiction` compares what it has read with the state at
            # that revision.
            expected = state.revision
            return "" if actual.revision in (0, expected) else f"the revision would be {expected}"
        result = apply_request(state, request).result
        return "" if results_match(result, actual) else f"the result would be {result}"

    # The explanation of a failure

    def _record_dead_end(self) -> None:
        """Remember the dead end at which most operations fitted, because it explains the problem
        best."""
        depth = self._pending.removed_mask.bit_count()
        if depth > self._max_depth:
            self._max_depth = depth
            state = self._path[-1].state if self._path else self._initial
            self._deepest_dead_end = (list(self._path), state, list(self._pending))

    def _build_failure_result(self) -> LinearizabilityResult:
        path, state, in_flight = self._deepest_dead_end
        stuck = [self._completed[index] for index in in_flight]
        writer = self._constraints.writer_by_revision.get(state.revision + 1)
        lines = [
            f"not linearizable: {self._max_depth} of {len(self._completed)} operations fit, up to"
            f" revision {state.revision}; after that, none of those in flight can come next:"
        ]
        lines += [
            f"  {op}\n    {self._explain_rejected_operation(state, op)}"
            for op in stuck[:MAX_EXPLANATION_ITEMS]
        ]
        if writer is None and self._constraints.max_revision:
            lines.append(f"  and no operation explains revision {state.revision + 1}")
            lines += [
                f"  {event}" for event in self._constraints.applied.get(state.revision + 1, ())
            ]
        elif writer is not None and writer not in stuck:
            lines.append(
                f"  revision {state.revision + 1} was made by an operation that started later:"
            )
            lines.append(f"  {writer}")
            stuck.append(writer)
        recent = [move.operation for move in path[-MAX_EXPLANATION_ITEMS:]]
        lines += [
            "after",
            *(f"  {op}" for op in recent),
            "which leave",
            *_format_relevant_kvs(state, stuck),
        ]
        return LinearizabilityResult(False, explanation="\n".join(lines), window=[*recent, *stuck])

    def _explain_rejected_operation(self, state: KeyspaceState, operation: Operation) -> str:
        reason = self._describe_result_mismatch(state, operation)
        if reason:
            return reason
        outcome = apply_request(state, operation.request)
        reason = self._constraints.find_contradiction(
            outcome.state, outcome.changed, operation.start
        )
        return reason or "it fits, but nothing can follow it"


def _format_relevant_kvs(state: KeyspaceState, operations: Iterable[Operation]) -> list[str]:
    """Return the pairs that these operations involve, as lines."""
    ranges = [key_range for op in operations for key_range in iter_key_ranges(op.request)]
    relevant = [
        kv for kv in state.range(b"", b"\0") if any(is_key_in_range(kv.key, *r) for r in ranges)
    ]
    return [f"  {kv}" for kv in relevant[:MAX_EXPLANATION_ITEMS]] or ["  none of their keys"]
