"""What a survey can ask of the store."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final, Protocol

from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._toolkit.descriptions import Description, Kind
from kvorum._wire.pb.mvccpb import KeyValue

MAX_KEY_BYTES: Final = 1024
"""A longer key describes nothing, and longer names are truncated."""


class StoreKeys(Protocol):
    """A store that does not change while it is read."""

    def count(self, prefix: bytes) -> int: ...

    def iter_pages(self, prefix: bytes, start: bytes = b"") -> Iterator[list[bytes]]:
        """Yield the keys with a prefix in order, from ``start`` on. The first page is short."""

    def get_create_revision(self, key: bytes) -> int:
        """Return 0 if the key does not exist."""

    def get(self, key: bytes) -> KeyValue | None: ...

    def list_leased(self, prefix: bytes) -> list[KeyValue]:
        """Return the keys with a prefix that have a lease, oldest first."""

    def find_last_deletion(self, prefix: bytes) -> int:
        """Return the last revision that deleted a key with a prefix, or 0 if it was compacted."""


def iter_keys(store: StoreKeys, prefix: bytes, start: bytes = b"") -> Iterator[bytes]:
    return chain.from_iterable(store.iter_pages(prefix, start))


def iter_directories(store: StoreKeys, prefix: bytes) -> Iterator[bytes]:
    """Yield each NAME that has keys below ``prefix + NAME + "/"``, without reading those."""
    start = prefix
    while (key := next(iter_keys(store, prefix, start), None)) is not None:
        name, slash, _ = key.removeprefix(prefix).partition(b"/")
        start = get_prefix_range_end(prefix + name + slash) if slash else key + b"\0"
        if slash:
            yield name


def read_description(entry: KeyValue | None, kind: Kind) -> Description | None:
    description = None if entry is None else Description.decode(entry.value)
    return description if description is not None and description.kind is kind else None
