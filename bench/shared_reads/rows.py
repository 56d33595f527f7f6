"""What is measured."""

from __future__ import annotations

from typing import Final, NamedTuple

DISKCACHE: Final = "diskcache"
SHARED, MIXED, REQUEST, IDLE = "without a request", "mixes", "with a request", "idle"
KEYS: Final = 10_000


class Row(NamedTuple):
    """``call`` names a method of `Workloads`, and ``api`` is plain, async, django or diskcache."""

    name: str
    group: str
    call: str
    api: str = "plain"
    size: int = 1000
    keys: int = 1
    writes: float = 0.0
    is_published: bool = True
    """The other rows are for comparisons with a baseline."""


ROWS: Final = (
    Row("idle server, CPU per second", IDLE, "", is_published=False),
    Row("get, 10 B", SHARED, "get", size=10),
    Row("get, 1 KB", SHARED, "get"),
    Row("get, 100 KB", SHARED, "get", size=100_000),
    Row("get, 1 MB", SHARED, "get", size=1_000_000),
    Row("get, missing", SHARED, "get_missing"),
    Row("get, uniform keys", SHARED, "get", keys=KEYS),
    Row("get, paced", SHARED, "get_paced"),
    Row("get, against diskcache", SHARED, "get", DISKCACHE),
    Row("async get", SHARED, "get_async", "async"),
    Row("cache.get, 1 KB", SHARED, "get", "django"),
    Row("cache.get, 100 KB", SHARED, "get", "django", size=100_000),
    Row("cache.get, missing", SHARED, "get_missing", "django"),
    Row("cache.get_many of 10", SHARED, "get_many", "django", keys=10),
    Row("cache.get_many of 100", SHARED, "get_many", "django", keys=100),
    Row("cache.aget", SHARED, "get_async", "django"),
    Row("mix, 1% writes", MIXED, "mix", keys=KEYS, writes=0.01),
    Row("mix, 10% writes", MIXED, "mix", keys=KEYS, writes=0.1),
    # These come last, because they push the keys of the others out of the shared memory.
    Row("put, 1 KB", REQUEST, "put", is_published=False),
    Row("put, 100 KB", REQUEST, "put", size=100_000, is_published=False),
    Row("cache.set, 1 KB", REQUEST, "put", "django"),
    Row("cache.set, 100 KB", REQUEST, "put", "django", size=100_000),
    Row("first read, 1 KB", REQUEST, "first_read"),
    Row("first read, 100 KB", REQUEST, "first_read", size=100_000),
)
