"""A model of etcd's key space: the effect and the result of each request if nothing else runs.

Histories are compared with this specification. It shares no code with the server, so that it does
not share the server's bugs.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, replace
from typing import Any, Final, NamedTuple

from kvorum.testing.history import (
    Compare,
    Delete,
    DeleteResult,
    Event,
    Get,
    GetResult,
    KeyValue,
    Put,
    PutResult,
    Request,
    Result,
    Revoke,
    RevokeResult,
    Txn,
    TxnResult,
    is_key_in_range,
)

KeyValueMap = Mapping[bytes, KeyValue]

_RELATIONS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}


class KeyspaceState:
    """The key space at one revision. A state never changes: a request that writes creates a new
    one."""

    __slots__ = ("_hash", "pairs", "revision")

    def __init__(self, revision: int = 1, pairs: KeyValueMap | None = None) -> None:
        self.revision = revision
        self.pairs: KeyValueMap = {} if pairs is None else pairs
        self._hash = 0

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, KeyspaceState):
            return NotImplemented
        return self.revision == other.revision and self.pairs == other.pairs

    def __hash__(self) -> int:
        if not self._hash:
            # The search keeps states in sets, and would compute the hash of a large one repeatedly.
            self._hash = hash((self.revision, frozenset(self.pairs.values())))
        return self._hash

    def range(self, key: bytes, end: bytes) -> list[KeyValue]:
        """Return the pairs in a range, ordered by key."""
        return _select_range(self.pairs, key, end)


class ModelStepResult(NamedTuple):
    """The effect of a request: its result, the state after it, and the keys that were written or
    deleted. If there are none, ``state`` is the same object as before."""

    result: Result
    state: KeyspaceState
    changed: tuple[bytes, ...]


def apply_request(state: KeyspaceState, request: Request) -> ModelStepResult:
    """Apply a request to a state."""
    if isinstance(request, Get):
        return ModelStepResult(_execute_get(state.pairs, state.revision, request), state, ())
    executor = _ModelRequestExecutor(state)
    result = executor.run(request)
    if not executor.changed:
        return ModelStepResult(result, state, ())
    return ModelStepResult(
        result, KeyspaceState(executor.revision, executor.pairs), tuple(executor.changed)
    )


def results_match(expected: Result, actual: Result) -> bool:
    """Whether the result that a client received matches the expected one. What the client does not
    know is ignored: a revision of 0, and the fields of a pair whose ``mod`` is 0."""
    if expected == actual:
        return True
    if actual.revision not in (0, expected.revision) or type(expected) is not type(actual):
        return False
    names = (field.name for field in fields(expected) if field.name != "revision")
    return all(
        _result_fields_match(getattr(expected, name), getattr(actual, name)) for name in names
    )


def derive_watch_events(
    before: KeyspaceState, after: KeyspaceState, changed: Iterable[bytes]
) -> tuple[Event, ...]:
    """Return the events that a watch of all keys receives when ``before`` becomes ``after``."""
    events = []
    for key in changed:
        kv, prev = after.pairs.get(key), before.pairs.get(key)
        if kv is None:
            events.append(Event("delete", KeyValue(key, b"", mod=after.revision), prev))
        else:
            events.append(Event("put", kv, prev))
    return tuple(events)


class _ModelRequestExecutor:
    """Executes one request. The pairs of the state are copied before the first change, so that a
    request that changes nothing needs no copy."""

    def __init__(self, state: KeyspaceState) -> None:
        self.pairs: dict[bytes, KeyValue] = state.pairs  # type: ignore[assignment] # until copied
        self.base_pairs = state.pairs
        self.base_revision = state.revision
        self.changed: list[bytes] = []

    @property
    def revision(self) -> int:
        """The revision that the request sees: that of the state, plus one after the first
        change."""
        return self.base_revision + 1 if self.changed else self.base_revision

    def run(self, request: Request) -> Result:
        if isinstance(request, Put):
            return self._apply_put(request)
        if isinstance(request, Delete):
            deleted = _select_range(self.pairs, request.key, request.end)
            self._delete_keys(kv.key for kv in deleted)
            prev = tuple(deleted) if request.prev else ()
            return DeleteResult(self.revision, len(deleted), prev)
        if isinstance(request, Txn):
            return self._apply_txn(request)
        if isinstance(request, Revoke):
            lease = request.lease
            # Lease 0 means that there is no lease, so it cannot be revoked.
            self._delete_keys(
                sorted(k for k, kv in self.pairs.items() if kv.lease == lease and lease)
            )
            return RevokeResult(self.revision)
        return _execute_get(self.pairs, self.revision, request)

    def _apply_txn(self, txn: Txn) -> TxnResult:
        # etcd evaluates all conditions, including nested ones, before it runs any request.
        succeeded = all(_evaluate_compare(self.base_pairs, compare) for compare in txn.compares)
        # A list instead of a generator, because each request sees the changes of those before it.
        results = tuple(
            [self.run(request) for request in (txn.success if succeeded else txn.failure)]
        )
        return TxnResult(self.revision, succeeded, results)

    def _mark_changed(self, key: bytes) -> None:
        if not self.changed:
            self.pairs = dict(self.pairs)
        self.changed.append(key)

    def _apply_put(self, put: Put) -> PutResult:
        self._mark_changed(put.key)  # first, because `revision` increases with the first change
        before = self.pairs.get(put.key)
        revision = self.revision
        create, version = (before.create, before.version + 1) if before else (revision, 1)
        self.pairs[put.key] = KeyValue(put.key, put.value, create, revision, version, put.lease)
        return PutResult(revision, before if put.prev else None)

    def _delete_keys(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._mark_changed(key)
            del self.pairs[key]


def _select_range(pairs: KeyValueMap, key: bytes, end: bytes) -> list[KeyValue]:
    if not end:
        return [pairs[key]] if key in pairs else []
    return [pairs[candidate] for candidate in sorted(pairs) if is_key_in_range(candidate, key, end)]


def _execute_get(pairs: KeyValueMap, revision: int, get: Get) -> GetResult:
    kvs = _select_range(pairs, get.key, get.end)
    return GetResult(revision, tuple(kvs[: get.limit] if get.limit else kvs), len(kvs))


def _evaluate_compare(pairs: KeyValueMap, compare: Compare) -> bool:
    relation = _RELATIONS[compare.relation]
    kvs = _select_range(pairs, compare.key, compare.end)
    # As in etcd, a missing key has no value to compare, and its numbers are 0.
    if not kvs:
        return compare.target != "value" and relation(0, compare.operand)
    return all(relation(getattr(kv, compare.target), compare.operand) for kv in kvs)


def _result_fields_match(expected: Any, actual: Any) -> bool:
    """Compare parts of two results in the same way as `results_match`."""
    if isinstance(expected, KeyValue) and isinstance(actual, KeyValue):
        return expected == actual or (not actual.mod and expected[:2] == actual[:2])
    if isinstance(expected, tuple) and isinstance(actual, tuple):
        return len(expected) == len(actual) and all(map(_result_fields_match, expected, actual))
    if isinstance(expected, Result) and isinstance(actual, Result):
        # The headers that etcd sends inside a transaction are of little use.
        return results_match(expected, replace(actual, revision=0))
    return bool(expected == actual)
