"""Tests that verifying many rows with one checksum finds what verifying each of them would."""

from __future__ import annotations

import random

import pytest

from harness.random_seeds import parametrize_seeds
from kvorum._member.backend.row_checksums import (
    MAX_JOINED_ROW_BYTES,
    all_checksums_match,
    append_checksums,
)


def make_rows(rng: random.Random, count: int, max_bytes: int) -> tuple[list[bytes], list[bytes]]:
    values = {b"%d" % i: rng.randbytes(rng.randrange(max_bytes)) for i in range(count)}
    stored = dict(append_checksums(values))
    return list(stored), list(stored.values())


def flip_bit(data: bytes, bit: int) -> bytes:
    return (int.from_bytes(data) ^ 1 << bit).to_bytes(len(data))


@pytest.mark.parametrize("count", [0, 1, 2, 500])
@pytest.mark.parametrize("max_bytes", [1, 300, 10 * MAX_JOINED_ROW_BYTES])
def test_intact_rows_of_any_length_match(count: int, max_bytes: int, seed: int) -> None:
    assert all_checksums_match(*make_rows(random.Random(seed), count, max_bytes))


@parametrize_seeds(5)
def test_every_flipped_bit_is_detected(seed: int) -> None:
    keys, stored = make_rows(random.Random(seed), 12, 20)
    for column in (keys, stored):
        for i, intact in enumerate(column):
            for bit in range(8 * len(intact)):
                column[i] = flip_bit(intact, bit)
                assert not all_checksums_match(keys, stored)
            column[i] = intact


@pytest.mark.parametrize("max_bytes", [1, 300, 10 * MAX_JOINED_ROW_BYTES])
def test_swapped_values_are_detected(max_bytes: int, seed: int) -> None:
    keys, stored = make_rows(random.Random(seed), 20, max_bytes)
    stored[3], stored[4] = stored[4], stored[3]
    assert not all_checksums_match(keys, stored)


def test_same_damage_in_two_rows_does_not_cancel_out(seed: int) -> None:
    keys, stored = make_rows(random.Random(seed), 300, 1)
    for other in range(1, len(stored)):
        damaged = [flip_bit(row, 0) if i in (0, other) else row for i, row in enumerate(stored)]
        assert not all_checksums_match(keys, damaged)
