"""The cache's operations on pickled values. It knows nothing of Django.

A deadline is in seconds since 1970, or infinity. Each request has the client's timeout, and the
first one that fails ends the call, so no call waits through an outage for longer than that.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from kvorum._toolkit import large_values, space
from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.lowlevel import FORMAT_KEY, LaterFormat, get_view, refuse_if_later
from kvorum._toolkit.space import OVERHEAD_BYTES, Level
from kvorum.client import (
    Client,
    Delete,
    Entry,
    Get,
    InvalidRequest,
    Key,
    QuotaExceeded,
)
from kvorum.client.internal import run_plan
from kvorum.client.operations.transactions import ConflictBackoff
from kvorum.integrations.django import cache_entries as entries
from kvorum.integrations.django.cache_entries import Record, choose_lease_ttl, has_passed
from kvorum.integrations.django.cache_generation import Generation
from kvorum.integrations.django.cache_space import Budget, choose_atomic_level, update_sample
from kvorum.integrations.django.cache_writes import Write, add_step, commit_once

T = TypeVar("T")
R = TypeVar("R")

_KEYS_PER_READ: Final = 127
_KEYS_PER_WRITE: Final = 42
"""A transaction can have 128 operations. A read needs one more, and a write three for each key."""
_BYTES_PER_WRITE: Final = 1 << 20
_MAX_SET_ATTEMPTS: Final = 3
"""A write is only repeated after a restore, or if another one has deleted its uploaded parts."""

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
        return entries.is_step(delta) and delta == self.record.step != 0


class State(NamedTuple):
    """One key at one revision. ``entry`` may have expired."""

    key: str
    revision: int
    entry: Entry | None

    @property
    def current(self) -> Current | None:
        return Current.parse(self.entry)


class CacheStore:
    """The entries of one scope. Instances are cheap, and share their state through ``db``."""

    def __init__(self, db: Client, scope: str) -> None:
        self._db, self._scope = db, scope
        shared = _shared.get(db) or _shared.setdefault(db, (Generation(), Budget()))
        self._generation, self._budget = shared

    def _make_key(self, name: str) -> str:
        return entries.make_key(self._scope, name)

    # Reading

    def get_many(self, names: Iterable[str]) -> dict[str, bytes]:
        names_by_key = {self._make_key(name): name for name in names}
        values = {}

        def read(keys: Sequence[str]) -> None:
            for key, entry in self._generation.read(self._db, keys).found.items():
                if (current := Current.parse(entry)) and (value := self._load(current)):
                    values[names_by_key[key]] = value

        _send_in_batches(read, list(names_by_key), _KEYS_PER_READ)
        return values

    def contains(self, name: str) -> bool:
        return self._read(self._db, self._make_key(name)).current is not None

    def _read(self, db: Client, key: str) -> State:
        snapshot = self._generation.read(db, [key])
        return State(key, snapshot.revision, snapshot.found.get(key))

    def _load(self, current: Current) -> bytes | None:
        if not large_values.is_head(body := current.body):
            return body
        return large_values.read(self._db, replace(current.entry, raw=body))

    # Unconditional writes

    def set_many(self, values: Mapping[str, bytes], deadline: float) -> set[str]:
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
        for batch in _split_by_size(values):
            if not self._set_batch(batch, deadline):
                self.delete_many(batch)
                dropped.update(batch)
        return dropped

    def _set_batch(self, values: Mapping[str, bytes], deadline: float) -> bool:
        large = [self._make_key(name) for name in values if large_values.is_large(values[name])]
        old_heads = self._read_heads(large)
        for _ in range(_MAX_SET_ATTEMPTS):
            try:
                self._generation.ensure_current(self._db)
                writes = [
                    self._prepare(self._make_key(name), value, deadline, Level.CACHE)
                    for name, value in values.items()
                ]
                if all(_send_in_batches(self._commit, writes, _KEYS_PER_WRITE)):
                    return True
            except QuotaExceeded:
                self._budget.report_drop()
                break
            if self._read_heads(large) - old_heads:
                # Another large value has deleted the parts, and counts as the later write. If each
                # writer tried again, they would keep deleting each other's.
                return True
        return False

    def _read_heads(self, keys: Sequence[str]) -> set[bytes]:
        """Return what identifies the large values among these keys."""
        found = self._generation.read(self._db, keys).found.values() if keys else ()
        return set(filter(large_values.is_head, (Record.parse(one.raw).body for one in found)))

    def _commit(self, writes: Sequence[Write]) -> bool:
        ops = [op for write in writes for op in write.ops]
        conditions = (one for write in writes for one in write.conditions)
        when = [self._generation.condition, FORMAT_KEY.missing, *conditions]
        if self._db.commit(*ops, when=when, retry=True):
            return True
        self._generation.is_current = False
        return False

    def _prepare(
        self, key: str, value: bytes, deadline: float, level: Level, *, is_new: bool = True
    ) -> Write:
        """Upload the parts of a large value. Raises QuotaExceeded."""
        ttl = choose_lease_ttl(deadline - time.time())
        if is_new and not self._budget.admits(self._db, len(value), level, expires=bool(ttl)):
            raise QuotaExceeded("the cache has used up its share of the store's quota")
        staged = large_values.stage(self._db, key, value, ttl=ttl, level=level)
        record = Record.create(deadline, get_view(self._db).encode_value(staged.put.value))
        ops = *staged.cleanup, *staged.keep, update_sample(self._db, key, len(value), ttl)
        return Write(key, record, ttl, ops, staged.conditions)

    def delete(self, name: str) -> bool:
        """Return whether there was an entry that had not expired."""
        key = self._make_key(name)
        if not self._generation.is_current:
            self._generation.read(self._db, ())
        ops = entries.delete_entry(key)
        when = self._generation.condition, FORMAT_KEY.missing
        if not (result := self._db.commit(Get(key), *ops, when=when, retry=True)):
            self._delete(ops)  # an entry from before a restore does not count
        return Current.parse(result.found.get(key)) is not None

    def delete_many(self, names: Iterable[str]) -> None:
        def delete(keys: Sequence[str]) -> None:
            self._delete(op for key in keys for op in entries.delete_entry(key))

        _send_in_batches(delete, [self._make_key(name) for name in names], _KEYS_PER_WRITE)

    def clear(self) -> None:
        self._delete(entries.delete_scope(self._scope))
        self._budget.forget()

    def _delete(self, ops: Iterable[Delete]) -> None:
        result = self._db.commit(*ops, when=FORMAT_KEY.missing, retry=True)
        refuse_if_later(result, entries.STORED_CACHE)

    # Writes that depend on the entry

    def add(self, name: str, value: bytes, deadline: float) -> bool:
        large_values.check_size(len(value))
        key, level = self._make_key(name), choose_atomic_level(len(value))
        backoff = ConflictBackoff(get_view(self._db))
        while (state := self._read(self._db, key)).current is None:
            if has_passed(deadline):
                return True
            try:
                self._generation.ensure_current(self._db)
                if self._replace(self._db, state, self._prepare(key, value, deadline, level)):
                    return True
            except QuotaExceeded:
                self._budget.report_drop()
                break
            run_plan(self._db, backoff.wait())
        return False

    def incr(self, name: str, delta: Any) -> bytes | None:
        """Add to a value exactly once, and keep its deadline. Return the new value, or None if
        there is no entry. Raises QuotaExceeded, and WaitTimeout if others were always quicker."""
        key = self._make_key(name)
        if (current := self._read(self._db, key).current) is None:
            return None
        if current.counts_by(delta) and (total := self._add_step(self._db, current)):
            return total
        with self._take_turn(key) as context:
            while (current := (state := self._read(context.db, key)).current) is not None:
                if current.counts_by(delta):
                    total = self._add_step(context.db, current)
                else:
                    total = self._write_sum(context.db, state, current, delta)
                if total is not None:
                    return total
                context.back_off()
        return None

    def _add_step(self, db: Client, counter: Current) -> bytes | None:
        entry, record = counter
        self._require_room(len(entry.raw) + OVERHEAD_BYTES)  # for the receipt
        ttl = choose_lease_ttl(record.deadline - time.time())
        version = add_step(db, entry, ttl, self._generation.condition)
        return None if version is None else record.get_body(version)

    def _write_sum(self, db: Client, state: State, current: Current, delta: Any) -> bytes | None:
        """An integer becomes a counter, because the next delta is usually the same."""
        if (old := self._load(current)) is None:
            return None
        number = entries.decode_value(old) + delta
        total = entries.encode_value(number)
        level = choose_atomic_level(len(total))
        write = self._prepare(state.key, total, current.record.deadline, level, is_new=False)
        if entries.is_step(number) and entries.is_step(delta):
            counter = write.record._replace(step=delta, since=current.entry.version + 1)
            write = write._replace(record=counter)
        return total if self._replace(db, state, write) else None

    def touch(self, name: str, deadline: float) -> bool:
        if has_passed(deadline):
            return self.delete(name)
        key = self._make_key(name)
        with suppress(QuotaExceeded), self._take_turn(key) as context:
            while (current := (state := self._read(context.db, key)).current) is not None:
                if self._replace(context.db, state, self._prepare_touch(current, deadline)):
                    return True
                context.back_off()
            return False
        self._budget.report_drop()
        self.delete(name)  # or it could outlive its new deadline
        return False

    def _prepare_touch(self, current: Current, deadline: float) -> Write:
        """The store writes the whole value again, so this can raise QuotaExceeded."""
        key, body = current.entry.key, current.body
        size, ttl = large_values.get_size(body), choose_lease_ttl(deadline - time.time())
        self._require_room(size)
        ops = *large_values.keep_parts(body, ttl), update_sample(self._db, key, size, ttl)
        return Write(key, Record.create(deadline, body), ttl, ops)

    def _require_room(self, size: int) -> None:
        level = choose_atomic_level(size)
        if not space.has_room(self._db, level, size + OVERHEAD_BYTES):
            raise space.make_full_error(level, size)

    @contextmanager
    def _take_turn(self, key: str) -> Iterator[RecipeCallContext]:
        """Let one thread of this process at a time compete for an entry."""
        context = RecipeCallContext.without_waiting(self._db, "an entry of the cache", None)
        with context.take_turn(key):
            yield context

    def _replace(self, db: Client, state: State, write: Write) -> bool:
        unchanged = state.entry or Key(state.key).missing
        return commit_once(db, write, [unchanged, self._generation.condition], state.revision)


def _split_by_size(values: Mapping[str, bytes]) -> Iterator[dict[str, bytes]]:
    """Yield what fits into one transaction. A large value is always alone."""
    batch: dict[str, bytes] = {}
    size = 0
    for name, value in values.items():
        if batch and (len(batch) == _KEYS_PER_WRITE or size + len(value) > _BYTES_PER_WRITE):
            yield batch
            batch, size = {}, 0
        batch[name] = value
        size += len(value)
    if batch:
        yield batch


def _send_in_batches(send: Callable[[Sequence[T]], R], items: Sequence[T], count: int) -> list[R]:
    """Send ``count`` items at a time, or fewer if a request or its response is too large."""
    results, start = [], 0
    while batch := items[start : start + count]:
        try:
            results.append(send(batch))
            start += len(batch)
        except InvalidRequest as error:
            if len(batch) == 1 or isinstance(error, LaterFormat):
                raise
            count = len(batch) // 2
    return results
