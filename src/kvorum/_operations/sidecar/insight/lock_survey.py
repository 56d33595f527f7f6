"""Lists the recipes that hold leases, and finds out when their holders got their turns.

A handover leaves no write of its own, so this module looks for the deletion of the keys that were
ahead of the holder.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from kvorum._common.key_ranges import prefix_range
from kvorum._member.mvcc.index.key_index import entry_create_rev, is_deleted_entry
from kvorum._member.mvcc.revision import REV_KEY_LEN, main_revision
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.handlers.base import CooperativeTask
from kvorum._operations.sidecar.insight.store_keys import MemberStoreKeys
from kvorum._toolkit.survey import locks
from kvorum._toolkit.survey.keys import MAX_KEY_BYTES
from kvorum._toolkit.survey.locks import Recipe, Turn
from kvorum._wire.pb import insightpb as pb
from kvorum._wire.pb.mvccpb import KeyValue

_MAX_HISTORY_PAGES: Final = 200
"""For one holder. The index keeps the keys of all earlier ones until they are compacted."""


class Locks(NamedTuple):
    described: list[pb.HeldLock]
    undescribed: list[pb.HeldLock]


class LockSurveyor:
    def __init__(self) -> None:
        self._handovers: dict[tuple[bytes, int], int] = {}
        """The revision of each holder's turn, by its key and the revision that has created it."""

    @staticmethod
    def read_candidates(store: StoreReader, lease: int, keys: list[bytes]) -> list[KeyValue]:
        """Return those keys of a lease that may belong to a recipe."""
        suffixes = locks.list_described_suffixes(lease)
        keys = [key for key in keys if key.endswith(suffixes) and len(key) <= MAX_KEY_BYTES]
        return [KeyValue.FromString(record) for key in keys if (record := store.get(key))]

    def survey(self, store: StoreReader, entries: Iterable[KeyValue]) -> CooperativeTask[Locks]:
        """``entries`` come from `read_candidates`. Both lists are sorted by name."""
        participants = defaultdict[Recipe, list[KeyValue]](list)
        for entry in sorted(entries, key=lambda entry: entry.create_revision):
            if recipe := locks.find_recipe(entry):
                participants[recipe].append(entry)
        kinds: dict[bytes, pb.HeldLock.Kind.ValueType] = {}
        for name, kind in participants:
            if kind != pb.HeldLock.UNDESCRIBED:
                kinds.setdefault(name, kind)
        known, self._handovers = self._handovers, {}
        described, explained = [], set[bytes]()
        for name in sorted(kinds):
            lock, turns = locks.survey(MemberStoreKeys(store), Recipe(name, kinds[name]))
            for turn in turns:
                self._add_handover(store, turn, known)
                yield
            if keys := [one.key for one in (*lock.holders, *lock.waiting, *lock.unknown)]:
                described.append(lock)
                explained.update(keys)
            yield
        return Locks(described, _list_undescribed(participants, explained))

    def _add_handover(
        self, store: StoreReader, turn: Turn, known: dict[tuple[bytes, int], int]
    ) -> None:
        identity = turn.holder.key, turn.holder.writer.revision
        revision = known[identity] if identity in known else _find_handover(store, turn)
        self._handovers[identity] = revision
        if revision:
            turn.holder.since.revision = revision


def _list_undescribed(
    participants: dict[Recipe, list[KeyValue]], explained: set[bytes]
) -> list[pb.HeldLock]:
    lines = []
    for (name, kind), entries in sorted(participants.items(), key=lambda item: item[0]):
        others = [entry for entry in entries if entry.key not in explained]
        if kind == pb.HeldLock.UNDESCRIBED and others:
            lines.append(pb.HeldLock(name=name, kind=kind, unknown=map(locks.make_waiter, others)))
    return lines


def _find_handover(store: StoreReader, turn: Turn) -> int:
    """Return the revision at which a holder got its turn, or 0 if that is not known any more."""
    created = turn.holder.writer.revision
    start = max(created, store.intact_rev)
    if start > store.rev or (older := _list_older_keys(store, turn, start)) is None:
        return 0
    deletions = sorted(filter(None, (_find_deletion(store, key, start) for key in older)))
    if len(deletions) > turn.spare:
        return deletions[-1 - turn.spare]
    return created if start == created else 0


def _list_older_keys(store: StoreReader, turn: Turn, revision: int) -> list[bytes] | None:
    """Return the keys that were in the holder's way at a revision, or None if that takes long."""
    created = turn.holder.writer.revision
    pages = store.snapshot(revision).iter_batches(*prefix_range(turn.blockers))
    older = [
        key
        for keys, entries in islice(pages, _MAX_HISTORY_PAGES)
        for key, entry in zip(keys, entries, strict=True)
        if not is_deleted_entry(entry) and entry_create_rev(entry) < created
    ]
    return older if next(pages, None) is None else None


def _find_deletion(store: StoreReader, key: bytes, after: int) -> int:
    """Return the first revision after this one that has deleted a key, or 0."""
    deleted = 0
    for revision in store.index.iter_key_revisions(key, after):
        if main_revision(revision) > after and len(revision) > REV_KEY_LEN:
            deleted = main_revision(revision)
    return deleted
