"""What a listing asks of the store, and how a client or a member's sidecar responds."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from itertools import islice, takewhile
from os.path import commonprefix
from typing import NamedTuple, TypeAlias, TypeVar

from kvorum._toolkit.survey.keys import StoreKeys, iter_keys
from kvorum.client.namespace import key_to_bytes
from kvorum.client.operations import transactions
from kvorum.client.operations.batches import Batches
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.results import Entry, decode_entries
from kvorum.client.txn_ops import Scan

T = TypeVar("T")


class Read(NamedTuple):
    """The first ``limit`` keys from ``start`` up to ``end``."""

    start: str
    end: str
    limit: int
    with_values: bool = False

    @classmethod
    def one(cls, key: str, *, with_value: bool = False) -> Read:
        return cls(key, f"{key}\0", 1, with_value)


Found: TypeAlias = dict[str, Entry]
Reading: TypeAlias = Generator[Sequence[Read], Found, T]
"""Yields reads, and receives what they have found. The store may change in between."""


def plan_reading(view: SessionWithOptions, reading: Reading[T]) -> Plan[T]:
    """Respond with a client's requests."""
    try:
        reads = next(reading)
        while True:
            reads = reading.send((yield from _plan_reads(view, reads)))
    except StopIteration as stop:
        result: T = stop.value
        return result


def _plan_reads(view: SessionWithOptions, reads: Sequence[Read]) -> Plan[Found]:
    found: Found = {}
    scans = (
        Scan("", one.limit, start=one.start, end=one.end, with_values=one.with_values)
        for one in reads
    )
    for batch in (batches := Batches(scans)):
        with batches.shrink_if_refused(batch):
            found |= (yield from transactions.commit(view, tuple(batch), (), ())).found
    return found


def read_store(store: StoreKeys, prefix: bytes, reading: Reading[T]) -> T:
    """Respond from a member's copy of the keys below ``prefix``."""
    try:
        reads = next(reading)
        while True:
            found = (one for read in reads for one in _read_range(store, prefix, read))
            reads = reading.send({one.key: one for one in found})
    except StopIteration as stop:
        result: T = stop.value
        return result


def _read_range(store: StoreKeys, prefix: bytes, read: Read) -> Iterator[Entry]:
    start, end = prefix + key_to_bytes(read.start), prefix + key_to_bytes(read.end)
    shared = commonprefix([start, end]) or b""  # noqa: RUF071 - keys are not paths
    keys = iter_keys(store, shared, start)
    for key in islice(takewhile(lambda key: key < end, keys), read.limit):
        if pair := store.get(key):
            if not read.with_values:
                pair.value = b""
            yield from decode_entries([pair], len(prefix), bytes)
