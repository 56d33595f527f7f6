"""Surveys locks, elections, semaphores, read-write locks, barriers and partitions. Each applies the
same rule here as in the process that waits for it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum._toolkit.descriptions import ABOUT_SUFFIX, Description, Kind
from kvorum._toolkit.survey.keys import MAX_KEY_BYTES, StoreKeys, read_description
from kvorum.client.lock_keys import is_host_and_pid
from kvorum.pb import insightpb as pb
from kvorum.pb.mvccpb import KeyValue

MAX_NAME_BYTES: Final = 80
"""A longer value is not shown as its key's name. A host name has up to 64 bytes."""

_ABOUT: Final = ABOUT_SUFFIX.encode()
_SUFFIXES: Final = {
    Kind.SEMAPHORE: (b"/%x",),
    Kind.READ_WRITE_LOCK: (b"/read/%x", b"/write/%x"),
    Kind.BARRIER: (b"/%x" + _ABOUT,),
    Kind.PARTITIONS: (b"/%x" + _ABOUT,),
}
"""What follows a recipe's name in the key with a description, given the lease."""
_SIDE: Final = re.compile(rb"(read|write)/-?[0-9a-f]{1,20}")
"""Go's ``RWMutex`` names its keys after the time instead of the lease."""


class Recipe(NamedTuple):
    name: bytes
    kind: pb.HeldLock.Kind.ValueType


class Turn(NamedTuple):
    """A holder got its turn when enough older keys below ``blockers`` were gone."""

    holder: pb.Waiter
    blockers: bytes
    spare: int
    """How many more have gone since."""


class LockReport(NamedTuple):
    lock: pb.HeldLock
    """With complete lists, and no times."""
    turns: list[Turn]
    """For the holders whose keys do not show since when they hold."""


def list_described_suffixes(lease: int) -> tuple[bytes, ...]:
    """Return the endings of those keys on a lease that are worth passing to `find_recipe`."""
    return b"/%x" % lease, b"/%x%b" % (lease, _ABOUT)


def find_recipe(entry: KeyValue) -> Recipe | None:
    """Return what a key says that it takes part in. It is of the kind UNDESCRIBED if it is merely
    named after its lease, as those of etcd's locks are, and others too."""
    if (description := Description.decode(entry.value)) is not None:
        for suffix in _SUFFIXES.get(description.kind, ()):
            if entry.key.endswith(suffix % entry.lease):
                kind = pb.HeldLock.Kind.Value(description.kind.name)
                return Recipe(entry.key.removesuffix(suffix % entry.lease), kind)
    elif entry.key.endswith(suffix := b"/%x" % entry.lease):
        kind = pb.HeldLock.LOCK if is_host_and_pid(entry.value) else pb.HeldLock.UNDESCRIBED
        return Recipe(entry.key.removesuffix(suffix), kind)
    return None


def make_waiter(entry: KeyValue, name: str | None = None) -> pb.Waiter:
    """By default, the name comes from the key's value."""
    writer = pb.Writer(revision=entry.create_revision)
    name = _read_name(entry.value) if name is None else name
    return pb.Waiter(key=entry.key, lease=entry.lease, writer=writer, name=name)


def _read_name(value: bytes) -> str:
    if (description := Description.decode(value)) is not None:
        return description.by
    name = value.decode(errors="surrogateescape") if len(value) <= MAX_NAME_BYTES else ""
    return name if name.isprintable() else ""


def survey(store: StoreKeys, recipe: Recipe) -> LockReport:
    report = LockReport(pb.HeldLock(name=recipe.name, kind=recipe.kind), [])
    entries = store.list_leased(recipe.name + b"/")
    if recipe.kind == pb.HeldLock.BARRIER:
        _add_parties(report, entries)
    elif recipe.kind == pb.HeldLock.PARTITIONS:
        _add_partition_workers(report, entries)
    else:
        _add_contenders(report, entries)
    return report


def _add_contenders(report: LockReport, entries: list[KeyValue]) -> None:
    """Every older key below the name is in the way, except that only writers stop a reader."""
    lock, prefix = report.lock, report.lock.name + b"/"
    writers = prefix + b"write/"
    older_writers, foreign = 0, b""
    for older, entry in enumerate(entries):
        suffix = entry.key.removeprefix(prefix)
        if side := _SIDE.fullmatch(suffix):
            waiter = make_waiter(entry)
            waiter.mode = side[1].decode()
            ahead = (writers, older_writers) if waiter.mode == "read" else (prefix, older)
            _place(report, waiter, *ahead, permits=1)
        elif suffix == b"%x" % entry.lease:
            _place(report, make_waiter(entry), prefix, older, permits=_get_permits(lock, entry))
        elif not (foreign or lock.waiting):
            foreign = entry.key
        older_writers += entry.key.startswith(writers)
    if lock.waiting:
        lock.blocker = foreign[:MAX_KEY_BYTES]


def _get_permits(lock: pb.HeldLock, entry: KeyValue) -> int | None:
    """Each process has its own number. Those of earlier releases do not say which."""
    if description := read_description(entry, Kind.SEMAPHORE):
        lock.capacity = description.capacity
        return description.capacity
    return None if lock.kind == pb.HeldLock.SEMAPHORE and not entry.value else 1


def _place(
    report: LockReport, waiter: pb.Waiter, blockers: bytes, older: int, *, permits: int | None
) -> None:
    if permits is None:
        (report.lock.unknown if older else report.lock.holders).append(waiter)
    elif older < permits:
        report.lock.holders.append(waiter)
        report.turns.append(Turn(report.lock.holders[-1], blockers, permits - older - 1))
    else:
        report.lock.waiting.append(waiter)


def _iter_participants(
    lock: pb.HeldLock, entries: list[KeyValue], prefix: bytes, kind: Kind
) -> Iterator[tuple[KeyValue, pb.Waiter]]:
    """Yield the keys that are named after their leases, with the names in their descriptions."""
    by_key = {entry.key: entry for entry in entries}
    for entry in entries:
        if entry.key == b"%b%x" % (prefix, entry.lease):
            about = by_key.get(b"%b/%x%b" % (lock.name, entry.lease, _ABOUT))
            if description := read_description(about, kind):
                lock.capacity = lock.capacity or description.capacity
            yield entry, make_waiter(entry, description.by if description else "")


def _add_parties(report: LockReport, entries: list[KeyValue]) -> None:
    """A party that was released, or has given up, has a value."""
    lock = report.lock
    parties = _iter_participants(lock, entries, lock.name + b"/", Kind.BARRIER)
    lock.waiting.extend([waiter for entry, waiter in parties if not entry.value])


def _add_partition_workers(report: LockReport, entries: list[KeyValue]) -> None:
    lock, owned = report.lock, dict[int, list[KeyValue]]()
    owners = lock.name + b"/owners/"
    for entry in entries:
        if entry.key.startswith(owners) and re.fullmatch(rb"\d{1,4}", entry.key[len(owners) :]):
            owned.setdefault(entry.lease, []).append(entry)
    for _, worker in _iter_participants(lock, entries, lock.name + b"/workers/", Kind.PARTITIONS):
        if partitions := owned.get(worker.lease):
            worker.partitions.extend(sorted(int(one.key[len(owners) :]) for one in partitions))
            worker.since.revision = partitions[-1].create_revision
            lock.holders.append(worker)
        else:
            lock.waiting.append(worker)
