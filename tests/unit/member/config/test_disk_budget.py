"""Tests that the quota stops a store before its files fill the disk."""

from __future__ import annotations

from random import Random

from harness.random_seeds import parametrize_seeds
from kvorum._member.config.disk_budget import (
    MAX_QUOTA_BYTES,
    choose_quota_bytes,
    reduce_quota_for_index,
)

MIB, GIB = 1 << 20, 1 << 30


def test_quota_scales_with_free_space() -> None:
    assert choose_quota_bytes(4 * GIB) == choose_quota_bytes(500 * GIB, free=4 * GIB) == GIB
    assert choose_quota_bytes(500 * GIB) == MAX_QUOTA_BYTES


def test_existing_store_can_still_grow_on_a_full_disk() -> None:
    assert GIB < choose_quota_bytes(500 * GIB, free=0, database=GIB) < GIB + 100 * MIB


@parametrize_seeds(50)
def test_database_its_copy_and_its_index_leave_space_for_the_log(seed: int) -> None:
    rng = Random(seed)
    free = int(GIB * 100 ** rng.random())
    quota = choose_quota_bytes(free + rng.choice([0, 500 * GIB]), free)
    index_ratio, database, index = rng.uniform(0, 10), 0, 0
    while database + MIB < reduce_quota_for_index(quota, index, free):
        database += MIB
        index = int(database * index_ratio)
    assert free - 2 * database - index > 750 * MIB
    assert database > quota - 2 * MIB or 2 * database + index > 0.7 * (free - 768 * MIB)


def test_store_stays_usable_after_its_index_has_taken_all_space() -> None:
    assert reduce_quota_for_index(GIB, index=3 * GIB, space=4 * GIB) == 256 * MIB


def test_quota_stays_if_the_index_is_smaller_or_the_disk_is_large() -> None:
    assert reduce_quota_for_index(GIB, index=GIB, space=GIB) == GIB
    assert reduce_quota_for_index(GIB, index=6 * GIB, space=20 * GIB) == GIB
