"""Generates valid histories for testing the linearizability checkers."""

from __future__ import annotations

import random

from kvorum.testing.history import (
    Compare,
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
from kvorum.testing.kv_model import KeyspaceState, apply_request, derive_watch_events

KEYS = [b"a", b"b", b"c", b"d"]


class HistoryGenerator:
    """Generate linearizable histories by executing operations sequentially and giving them
    overlapping time intervals."""

    def __init__(
        self, seed: int, *, unknown_rate: float = 0.0, revisions: bool = True, keys: int = 4
    ) -> None:
        self.rng = random.Random(seed)
        self.unknown_rate = unknown_rate
        self.revisions = revisions
        self.keys = KEYS[:keys]
        self.state = KeyspaceState()
        self.leases: list[int] = []
        self.value_count = 0
        self.applied: dict[int, tuple[Event, ...]] = {}

    def generate(self, count: int, *, overlap: float = 3.0) -> list[Operation]:
        """Return ``count`` operations. At any given time, roughly ``overlap`` operations are in
        flight."""
        rng = self.rng
        history = []
        for number in range(count):
            request = self._make_request()
            start = number - rng.random() * overlap
            end = number + rng.random() * overlap
            result: Result | None = None
            if rng.random() >= self.unknown_rate:
                result = self._execute(request)
            elif rng.random() < 0.5:
                self._execute(request)
            history.append(Operation(number, request, start, end, result))
        rng.shuffle(history)
        return history

    def _execute(self, request: Request) -> Result:
        before = self.state
        result, self.state, changed = apply_request(before, request)
        if changed:
            self.applied[self.state.revision] = derive_watch_events(before, self.state, changed)
        return result if self.revisions else _strip_revisions(result)

    def _next_value(self) -> bytes:
        self.value_count += 1
        return b"%d" % self.value_count

    def _make_put(self) -> Put:
        rng = self.rng
        lease = rng.choice([0, 0, 7, 8]) if self.revisions else 0
        return Put(rng.choice(self.keys), self._next_value(), lease, prev=rng.random() < 0.3)

    def _make_request(self) -> Request:
        rng = self.rng
        key = rng.choice(self.keys)
        roll = rng.random()
        if roll < 0.4:
            return self._make_put()
        if roll < 0.65:
            return rng.choice([Get(key), Get(b"a", b"c"), Get(b"\0", b"\0", limit=2)])
        if roll < 0.75:
            return rng.choice([Delete(key), Delete(b"b", b"\0", prev=True)])
        if roll < 0.8 and self.revisions:
            return Revoke(rng.choice([7, 8]))
        return self._make_txn(key)

    def _make_txn(self, key: bytes) -> Txn:
        rng = self.rng
        kv = self.state.pairs.get(key)
        mod = kv.mod if kv else 0
        guess = mod if rng.random() < 0.7 or not self.revisions else mod + 1
        compare = Compare(key, "version", "=", 0)
        if self.revisions:
            compare = Compare(key, "mod", rng.choice(["=", ">"]), guess)
        other = rng.choice([k for k in self.keys if k != key] or [key])
        success: tuple[Request, ...] = (self._make_put(), Get(key), Get(other))
        return Txn((compare,), success, (Delete(key), Get(b"a", b"\0")))


def _strip_revisions(result: Result) -> Result:
    def strip_metadata(kv: KeyValue) -> KeyValue:
        return KeyValue(kv.key, kv.value)

    if isinstance(result, PutResult):
        return PutResult(0, strip_metadata(result.prev) if result.prev else None)
    if isinstance(result, GetResult):
        return GetResult(0, tuple(map(strip_metadata, result.kvs)), result.count)
    if isinstance(result, DeleteResult):
        return DeleteResult(0, result.deleted, tuple(map(strip_metadata, result.prev)))
    assert isinstance(result, TxnResult)
    return TxnResult(0, result.succeeded, tuple(map(_strip_revisions, result.results)))
