"""An approximate model of the store. The generator uses it to build requests that refer to existing
data."""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

KEY_POOL = [
    *(b"k%02d" % number for number in range(28)),
    b"a",
    b"aa",
    b"a\0",
    b"a\0b",
    b"b",
    b"dir/",
    b"dir/x",
    b"dir/y/z",
    b"\0",
    b"\0\0",
    b"\xff",
    b"\xff\xff",
    "schlüssel".encode(),
    b"\xc3\x28 no utf-8",
    b"long" * 200,
]
LEASE_IDS = [*range(1, 13), 0x7FFF_FFFF_FFFF_FFF0, 1 << 40, -9]
UNKNOWN_LEASE_IDS = [77, 1 << 50, -77]


@dataclass(slots=True)
class OpenWatch:
    """A watch that the generator created. If ``catching_up`` is set, the watch might still be
    receiving past events."""

    stream: int
    watch_id: int
    request: Any
    catching_up: bool


@dataclass(slots=True)
class StoreModel:
    """The expected contents of the store. ``revision`` may be slightly ahead of or behind the
    server."""

    rng: random.Random
    revision: int = 1
    compacted: int = 0
    live_kvs: dict[bytes, Any] = field(default_factory=dict)
    leases: set[int] = field(default_factory=set)
    watches: list[OpenWatch] = field(default_factory=list)
    value_counter: int = 0

    def refresh(self, kvs: Iterable[Any], revision: int) -> None:
        self.live_kvs = {kv.key: kv for kv in kvs}
        self.revision = revision

    def percent_chance(self, percent: float) -> bool:
        return self.rng.random() * 100 < percent

    def pick_key(self) -> bytes:
        if self.live_kvs and self.percent_chance(60):
            return self.rng.choice(list(self.live_kvs))
        return self.rng.choice(KEY_POOL)

    def pick_range_end(self, key: bytes) -> bytes:
        """Return a random range end for ``key``.

        The resulting range may cover a single key or a prefix, or it may be open-ended, bounded,
        inverted or empty.
        """
        roll = self.rng.random()
        if roll < 0.35:
            return b""
        if roll < 0.55:
            return get_prefix_range_end(key if self.percent_chance(50) else key[:1])
        if roll < 0.65:
            return b"\0"
        other = self.pick_key()
        if roll < 0.90:
            return max(key, other)
        return min(key, other) if roll < 0.97 else key

    def pick_readable_revision(self) -> int:
        """Return a random revision that has not been compacted."""
        low = max(1, self.compacted)
        return self.rng.randint(low, max(low, self.revision))

    def pick_any_revision(self) -> int:
        """Return a past, current, future, compacted or invalid revision."""
        choices = [
            self.pick_readable_revision(),
            self.pick_readable_revision(),
            self.pick_readable_revision(),
            self.revision,
            self.revision + 1,
            self.revision + self.rng.randint(2, 5000),
            self.compacted,
            self.compacted - self.rng.randint(1, 3),
            -self.rng.randint(1, 9),
            (1 << 63) - 1,
        ]
        return self.rng.choice(choices)

    def pick_value(self) -> bytes:
        roll = self.rng.random()
        if roll < 0.06:
            return b""
        if roll < 0.20:
            return self.rng.choice([b"same", b"x", b"y"])
        if roll < 0.22:
            return self.rng.randbytes(self.rng.randint(2_000, 20_000))
        self.value_counter += 1
        return b"v%d" % self.value_counter

    def pick_lease_for_put(self) -> int:
        """Return a lease ID for a put. This is usually 0 (no lease), but sometimes the ID of an
        existing or a nonexistent lease."""
        roll = self.rng.random()
        if roll < 0.70:
            return 0
        if roll < 0.93 and self.leases:
            return self.rng.choice(sorted(self.leases))
        return self.rng.choice(UNKNOWN_LEASE_IDS)

    def pick_lease_id(self) -> int:
        return self.rng.choice(LEASE_IDS if self.percent_chance(85) else UNKNOWN_LEASE_IDS)


def get_prefix_range_end(key: bytes) -> bytes:
    """Return the range end for the prefix ``key``, computed the same way as in etcd's clients."""
    for position in range(len(key) - 1, -1, -1):
        if key[position] != 0xFF:
            return key[:position] + bytes([key[position] + 1])
    return b"\0"
