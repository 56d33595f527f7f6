"""The cache's operations on pickled values. It knows nothing of Django.

A deadline is in seconds since 1970, or infinity. Each request has the client's timeout, and the
first one that fails ends the call, so no call waits through an outage for longer than that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from kvorum._toolkit import large_values, space
from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.cache_budget import Budget
from kvorum._toolkit.cache_generation import Generation, read_without_request
from kvorum._toolkit.cache_space import Footprint, Kind, update_sample
from kvorum._toolkit.deletion import plan_deletion
from kvorum._toolkit.layouts import cache as layout
from kvorum._toolkit.lowlevel import (
    FORMAT_KEY,
    Batches,
    Touch,
    convert_error,
    get_view,
    refuse_if_later,
    run,
)
from kvorum._toolkit.once import Fence, Once
from kvorum._toolkit.space import OVERHEAD_BYTES
from kvorum.client import (
    Client,
    CommitResult,
    Delete,
    Entry,
    Error,
    Get,
    Key,
    OutcomeUnknown,
    Put,
    QuotaExceeded,
    TxnGuard,
    TxnOp,
)
from kvorum.integrations.django import cache_entries as entries
from kvorum.integrations.django.cache_entries import (
    Record,
    choose_lease_ttl,
    has_passed,
    is_step,
)

_FENCE: Final = Fence(layout.FENCE)
_OPS_PER_ENTRY: Final = 3
"""For the entry, its size and its parts."""
_MAX_SET_ATTEMPTS: Final = 3
"""A write is only repeated after a restore, or if another one has deleted its uploaded parts."""
_CLEAR_SLICE_ENTRIES: Final = 2000
"""No other write is applied during a transaction, so `clear` deletes this many at a time."""

_shared: Final[WeakKeyDictionary[Client, tuple[Generation, Budget]]] = WeakKeyDictionary()


class Current(NamedTuple):
    """An entry that has not expired."""

    entry: Entry
    record: Record

    @classmethod
    def parse(cls, entry: Entry | None) -> Current | None:
        if entry is None or has_passed((record := Record.parse(entry.raw)).deadline):
            return None
        return cls(entry, record)

    @property
    def body(self) -> bytes:
        return self.record.get_body(self.entry.version)

    def counts_by(self, delta: object) -> bool:
        return is_step(delta) and delta == self.record.step != 0

    def make_successor(self, deadline: float, body: bytes, step: int) -> Record:
        mark = 0 if step else self.record.mark
        return Record.create(deadline, body, step, mark or self.entry.version + 1)

    def make_guard(self, step: int) -> TxnGuard:
        """Return the condition for a write that leaves a record with this step. If the step stays
        the same, that record counts the steps that others take meanwhile, so they are no conflict.
        """
        return Key(self.entry.key).value == self.entry.raw if self.counts_by(step) else self.entry


class Write(NamedTuple):
    """What a transaction needs to store one entry. ``value`` is what the entry then holds."""

    put: Put
    other_ops: tuple[TxnOp, ...]
    conditions: tuple[TxnGuard, ...]
    value: bytes = b""


class CacheStore:
    """The entries of one scope. Instances are cheap, and share their state through ``db``."""

    def __init__(self, db: Client, scope: str) -> None:
        self._db, self._scope = db, scope
        shared = _shared.get(db) or _shared.setdefault(db, (Generation(), Budget()))
        self._generation, self._budget = shared

    def _make_key(self, name: str) -> str:
        return layout.make_key(self._scope, name)

    # Reading

    def get_many(self, names: Iterable[str]) -> dict[str, bytes]:
        names_by_key = {layout.make_key(self._scope, name): name for name in names}
        if (records := read_without_request(self._db, names_by_key)) is None:
            return self._request_many(names_by_key)
        values = {}
        for name, (raw, version) in zip(names_by_key.values(), records, strict=True):
            if version and (body := entries.get_current_body(raw, version)):
                if large_values.is_head(body) and not (body := self._join_shared_parts(body)):
                    return self._request_many(names_by_key)
                values[name] = body
        return values

    def _join_shared_parts(self, head: bytes) -> bytes | None:
        """Parts never change, so those that still exist are as they were when the head was read."""
        parts = read_without_request(self._db, large_values.Head.parse(head).list_part_keys())
        if parts is None or not all(version for _, version in parts):
            return None
        return b"".join(raw for raw, _ in parts)

    def _request_many(self, names_by_key: Mapping[str, str]) -> dict[str, bytes]:
        values = {}
        for keys in (batches := Batches(names_by_key, other_ops=2)):
            with batches.shrink_if_refused(keys):
                for key, entry in run(self._db, self._generation.read, keys).items():
                    if (current := Current.parse(entry)) and (value := self._load(current)):
                        values[names_by_key[key]] = value
        return values

    def contains(self, name: str) -> bool:
        key = self._make_key(name)
        if (records := read_without_request(self._db, [key])) is None:
            return Current.parse(self._read(self._db, key)) is not None
        raw, version = records[0]
        return bool(version and entries.get_current_body(raw, version))

    def _read(self, db: Client, key: str) -> Entry | None:
        """The entry may have expired."""
        return run(db, self._generation.read, [key]).get(key)

    def _load(self, current: Current) -> bytes | None:
        if not large_values.is_head(body := current.body):
            return body
        return large_values.read(self._db, replace(current.entry, raw=body))

    # Unconditional writes

    def set_many(
        self, values: Mapping[str, bytes], deadline: float, marks: Mapping[str, int]
    ) -> set[str]:
        """Return the names that were deleted instead, because there was no space."""
        if has_passed(deadline):
            self.delete_many(values)
            return set()
        try:
            large_values.check_size(max(map(len, values.values()), default=0))
        except large_values.ValueTooLarge:
            self.delete_many(values)  # the caller may carry on, and must not read older values
            raise
        dropped: set[str] = set()
        batches = Batches(values, ops_per_item=_OPS_PER_ENTRY, size_of=lambda one: len(values[one]))
        for names in batches:
            with batches.shrink_if_refused(names):
                records = {
                    one: Record.create(deadline, values[one], since=marks[one]) for one in names
                }
                if not self._set({self._make_key(name): one for name, one in records.items()}):
                    large = [one for one in names if records[one].footprint.kind is Kind.LARGE]
                    self.delete_many(large or names)
                    dropped.update(large or names)
                    batches.put_back([one for one in names if one not in dropped])
        return dropped

    def _set(self, records: Mapping[str, Record]) -> bool:
        large = [key for key, record in records.items() if large_values.is_large(record.body)]
        old_heads = self._read_heads(large) if large else set()
        for _ in range(_MAX_SET_ATTEMPTS):
            try:
                writes = [self._prepare_new(key, record) for key, record in records.items()]
                if result := self._commit(self._db, writes):
                    self._make_room(records.values(), result.revision)
                    return True
            except QuotaExceeded:
                self._make_room(records.values(), None)
                break
            if self._read_heads(large) - old_heads:  # this also notices a restore
                # Another large value has deleted the parts, and counts as the later write. If each
                # writer tried again, they would keep deleting each other's.
                return True
        return False

    def _read_heads(self, keys: Sequence[str]) -> set[bytes]:
        """Return what identifies the large values among these keys."""
        found = run(self._db, self._generation.read, keys).values()
        return set(filter(large_values.is_head, (Record.parse(one.raw).body for one in found)))

    def _prepare_new(self, key: str, record: Record) -> Write:
        run(self._db, self._generation.ensure_current)
        return self._prepare(key, record)

    def _make_room(self, records: Iterable[Record], revision: int | None) -> None:
        """Evict after new entries were written at a revision, or were dropped."""
        footprints = [record.footprint for record in records]
        run(self._db, self._budget.settle, footprints, revision, entries.describe)

    def _prepare(self, key: str, record: Record, *guards: TxnGuard) -> Write:
        """Upload the parts of a large value. Raises QuotaExceeded."""
        value, footprint, ttl = record.body, record.footprint, choose_lease_ttl(record.deadline)
        staged = large_values.stage(self._db, key, value, ttl=ttl, level=footprint.kind.level)
        record = record._replace(body=get_view(self._db).encode_value(staged.put.value))
        ops = *staged.cleanup, *staged.keep, run(self._db, update_sample, key, footprint, ttl)
        return Write(Put(key, record.encode(), ttl=ttl), ops, (*guards, *staged.conditions), value)

    def _commit(
        self, db: Client, writes: Sequence[Write], *guards: TxnGuard, otherwise: Sequence[Get] = ()
    ) -> CommitResult:
        ops = (op for write in writes for op in (write.put, *write.other_ops))
        conditions = (one for write in writes for one in write.conditions)
        when = [self._generation.condition, FORMAT_KEY.missing, *guards, *conditions]
        # Each record is unique, but a step does not write one.
        witness = None if isinstance(writes[0].put, Touch) else writes[0].put
        return run(db, Once(_FENCE, *ops, when=when, otherwise=otherwise, witness=witness).commit)

    # Deleting

    def delete(self, name: str) -> bool:
        """Return whether there was an entry that had not expired."""
        key = self._make_key(name)
        if not self._generation.is_current:
            run(self._db, self._generation.read, ())
        found = self._delete([Delete(key)], Get(key), Get(layout.GENERATION)).found
        counts = self._generation.matches(found.get(layout.GENERATION))
        return counts and Current.parse(found.get(key)) is not None

    def delete_many(self, names: Iterable[str]) -> None:
        deletes = (Delete(self._make_key(name)) for name in names)
        for batch in (batches := Batches(deletes, ops_per_item=_OPS_PER_ENTRY)):
            with batches.shrink_if_refused(batch):
                self._delete(batch)

    def clear(self) -> None:
        count = 1 + self._db.count(prefix=self._scope) // _CLEAR_SLICE_ENTRIES
        for number, (start, end) in enumerate(layout.split_scope(self._scope, count)):
            try:
                self._delete([Delete(start=start, end=end)], fence=_FENCE)
            except Error as error:
                if not number:
                    raise
                raise convert_error(error, OutcomeUnknown) from None  # a part is deleted
        self._budget.forget()

    def _delete(
        self, deletes: Sequence[Delete], *reads: Get, fence: Fence | None = None
    ) -> CommitResult:
        when = [FORMAT_KEY.missing]
        result = run(self._db, plan_deletion, deletes, when, reads, layout.delete_dependents, fence)
        return refuse_if_later(result, layout.STORED_CACHE)

    # Writes that depend on the entry

    def add(self, name: str, value: bytes, deadline: float, mark: int) -> bool:
        large_values.check_size(len(value))
        key, record = self._make_key(name), Record.create(deadline, value, since=mark)
        context, has_conflicted = self._start_call(), False
        while Current.parse(entry := self._read(self._db, key)) is None:
            if has_passed(deadline):
                return True
            if has_conflicted:
                context.back_off()
            try:
                write = self._prepare_new(key, record)
                if result := self._commit(self._db, [write], entry or Key(key).missing):
                    self._make_room([record], result.revision)
                    return True
            except QuotaExceeded:
                self._make_room([record], None)
                break
            has_conflicted = True
        return False

    def incr(self, name: str, delta: Any) -> bytes | None:
        """Add to a value exactly once, and keep its deadline. Return the new value, or None if
        there is no entry. Raises QuotaExceeded, and WaitTimeout if others were always quicker."""
        key = self._make_key(name)
        if (current := Current.parse(self._read(self._db, key))) is None:
            return None
        # Steps do not conflict, so they need no turn.
        if current.counts_by(delta) and (
            result := self._commit(self._db, [self._prepare_step(current)])
        ):
            return _get_total(result.found[key])
        return self._update(key, partial(self._prepare_sum, delta))

    def _prepare_step(self, counter: Current) -> Write:
        entry, record = counter
        with_receipt = len(entry.raw) + OVERHEAD_BYTES
        self._require_room(Footprint(Kind.SMALL, with_receipt))
        step = Touch(entry.key, ttl=choose_lease_ttl(record.deadline))
        return Write(step, (Get(entry.key),), (counter.make_guard(record.step),))

    def _prepare_sum(self, delta: Any, current: Current) -> Write | None:
        """An integer becomes a counter, because the next delta is usually the same. But a counter
        keeps its step while others take it, or they would always be quicker."""
        if current.counts_by(delta):
            return self._prepare_step(current)
        if (old := self._load(current)) is None:
            return None
        (entry, record), number, step = current, entries.decode_value(old) + delta, 0
        if is_step(number) and is_step(delta):
            step = record.step if record.step and entry.version > record.since else delta
        record = current.make_successor(record.deadline, entries.encode_value(number), step)
        write = self._prepare(entry.key, record, current.make_guard(step))
        return write._replace(other_ops=(*write.other_ops, Get(entry.key))) if step else write

    def touch(self, name: str, deadline: float) -> bool:
        if has_passed(deadline):
            return self.delete(name)
        try:
            prepare = partial(self._prepare_touch, deadline)
            return self._update(self._make_key(name), prepare) is not None
        except QuotaExceeded:
            self._budget.report_drop()
        self.delete(name)  # or it could outlive its new deadline
        return False

    def _prepare_touch(self, deadline: float, current: Current) -> Write:
        """The store writes the whole value again, so this can raise QuotaExceeded."""
        key, body = current.entry.key, current.body
        record = current.make_successor(deadline, body, current.record.step)
        footprint, ttl = record.footprint, choose_lease_ttl(deadline)
        self._require_room(footprint)
        ops = *large_values.keep_parts(body, ttl), run(self._db, update_sample, key, footprint, ttl)
        return Write(Put(key, record.encode(), ttl=ttl), ops, (current.make_guard(record.step),))

    def _update(self, key: str, prepare: Callable[[Current], Write | None]) -> bytes | None:
        """Change an entry, and return its new value, or None if it does not exist. One thread of
        this process at a time competes for it."""
        context = self._start_call()
        with context.take_turn(key):
            while current := Current.parse(self._read(context.db, key)):
                # A conflict returns the entry, so the second attempt is ahead of the winner's next
                # one, which starts with a read.
                for _ in range(2):
                    if current is None or (write := prepare(current)) is None:
                        break
                    result = self._commit(context.db, [write], otherwise=[Get(key)])
                    if result:
                        return _get_total(result.found[key]) if result.found else write.value
                    current = Current.parse(result.found.get(key))
                context.back_off()
        return None

    def _require_room(self, footprint: Footprint) -> None:
        level, size = footprint.kind.level, footprint.size
        if not space.has_room(self._db, level, size + OVERHEAD_BYTES):
            raise space.make_full_error(level, size)

    def _start_call(self) -> RecipeCallContext:
        return RecipeCallContext.without_waiting(self._db, "an entry of the cache", None)


def _get_total(counter: Entry) -> bytes:
    return Record.parse(counter.raw).get_body(counter.version)
