"""Surveys locks, elections, semaphores, read-write locks, barriers and partitions. Each applies the
same rule here as in the process that waits for it."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.layouts.locks import LockKeys, make_lease_key
from kvorum._toolkit.survey.keys import MAX_KEY_BYTES, StoreKeys, read_description
from kvorum._wire.pb import insightpb as pb
from kvorum._wire.pb.mvccpb import KeyValue
from kvorum.client import Entry
from kvorum.client.lock_keys import belongs_to_other_name, is_host_and_pid
from kvorum.client.namespace import key_to_bytes, key_to_str
from kvorum.client.results import decode_entries

MAX_NAME_BYTES: Final = 80
"""A longer value is not shown as its key's name. A host name has up to 64 bytes."""

_ENDINGS: Final = LockKeys("")
"""What follows a recipe's name in its keys."""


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
    return make_lease_key(_ENDINGS.prefix, lease).encode(), _ENDINGS.make_about_key(lease).encode()


def _list_suffixes(kind: Kind, lease: int) -> list[str]:
    """Return what can follow a recipe's name in the key with its description."""
    if kind is Kind.SEMAPHORE:
        return [make_lease_key(_ENDINGS.prefix, lease)]
    if kind is Kind.READ_WRITE_LOCK:
        return [make_lease_key(side.prefix, lease) for side in (_ENDINGS.readers, _ENDINGS.writers)]
    return [_ENDINGS.make_about_key(lease)] if kind in (Kind.BARRIER, Kind.PARTITIONS) else []


def find_recipe(entry: KeyValue) -> Recipe | None:
    """Return what a key says that it takes part in. It is of the kind UNDESCRIBED if it is merely
    named after its lease, as those of etcd's locks are, and others too."""
    if (description := Description.decode(entry.value)) is not None:
        for suffix in map(str.encode, _list_suffixes(description.kind, entry.lease)):
            if entry.key.endswith(suffix):
                kind = pb.HeldLock.Kind.Value(description.kind.name)
                return Recipe(entry.key.removesuffix(suffix), kind)
    elif entry.key.endswith(suffix := make_lease_key(_ENDINGS.prefix, entry.lease).encode()):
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
    keys = LockKeys(key_to_str(recipe.name))
    pairs = {key_to_str(pair.key): pair for pair in store.list_leased(key_to_bytes(keys.prefix))}
    entries = decode_entries(pairs.values(), 0, bytes)

    def describe(entry: Entry, kind: Kind) -> pb.Waiter:
        about = read_description(pairs.get(keys.make_about_key(entry.lease)), kind)
        report.lock.capacity = report.lock.capacity or (about.capacity if about else 0)
        return make_waiter(pairs[entry.key], about.by if about else "")

    if recipe.kind == pb.HeldLock.BARRIER:
        parties = keys.select_waiting_parties(entries)
        report.lock.waiting.extend([describe(entry, Kind.BARRIER) for entry in parties])
    elif recipe.kind == pb.HeldLock.PARTITIONS:
        workers = [describe(entry, Kind.PARTITIONS) for entry in keys.select_workers(entries)]
        _add_partition_workers(report.lock, keys, entries, workers)
    else:
        _add_contenders(report, keys, entries, pairs)
    return report


def _add_contenders(
    report: LockReport, keys: LockKeys, entries: list[Entry], pairs: dict[str, KeyValue]
) -> None:
    """Every older contender is in the way, except that only writers stop a reader. Data stops only
    the plain locks and elections."""
    lock, contenders = report.lock, {entry.key for entry in keys.select_contenders(entries)}
    older = older_writers = 0
    foreign = b""
    for entry in entries:
        pair, is_writer = pairs[entry.key], keys.writers.owns(entry.key)
        if entry.key not in contenders:
            if not (foreign or lock.waiting or belongs_to_other_name(entry, keys.name)):
                foreign = pair.key
            continue
        waiter = make_waiter(pair)
        if keys.readers.owns(entry.key):
            waiter.mode = "read"
            _place(report, waiter, keys.writers.prefix, older_writers, permits=1)
        elif is_writer:
            waiter.mode = "write"
            _place(report, waiter, keys.prefix, older, permits=1)
        elif foreign and Description.decode(pair.value) is None:
            lock.waiting.append(waiter)
            lock.blocker = foreign[:MAX_KEY_BYTES]
        else:
            _place(report, waiter, keys.prefix, older, permits=_get_permits(lock, pair))
        older, older_writers = older + 1, older_writers + is_writer


def _get_permits(lock: pb.HeldLock, entry: KeyValue) -> int | None:
    """Each process has its own number. Those of earlier releases do not say which."""
    if description := read_description(entry, Kind.SEMAPHORE):
        lock.capacity = description.capacity
        return description.capacity
    return None if lock.kind == pb.HeldLock.SEMAPHORE and not entry.value else 1


def _place(
    report: LockReport, waiter: pb.Waiter, blockers: str, older: int, *, permits: int | None
) -> None:
    if permits is None:
        (report.lock.unknown if older else report.lock.holders).append(waiter)
    elif older < permits:
        report.lock.holders.append(waiter)
        report.turns.append(
            Turn(report.lock.holders[-1], key_to_bytes(blockers), permits - older - 1)
        )
    else:
        report.lock.waiting.append(waiter)


def _add_partition_workers(
    lock: pb.HeldLock, keys: LockKeys, entries: list[Entry], workers: list[pb.Waiter]
) -> None:
    owned = dict[int, list[Entry]]()
    for entry in keys.owners.select(entries):
        owned.setdefault(entry.lease, []).append(entry)
    for worker in workers:
        if partitions := owned.get(worker.lease):
            worker.partitions.extend(
                sorted(int(keys.owners.get_leaf(one.key)) for one in partitions)
            )
            worker.since.revision = partitions[-1].create_revision
        (lock.holders if partitions else lock.waiting).append(worker)
