"""Tests that bit flips on disk never cause an incorrect response, and that the corrupt data is
repaired using copies from other members."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.process_cluster import start_cluster
from harness.random_seeds import get_session_seed
from tests.e2e.crash import bit_flip_injection

VictimSelector = Callable[[Sequence[MemberProcess], int], MemberProcess]

BIT_FLIP_CASES: dict[str, tuple[VictimSelector, str]] = {
    "all files of a member": (lambda members, _: members[2], "*"),
    "all files of the leader": (
        lambda members, _: bit_flip_injection.try_transfer_leadership(members, members[2]),
        "*",
    ),
    "the databases of two members": (lambda members, number: members[number % 2], "kvorum.mdb"),
}


@pytest.mark.parametrize("case", BIT_FLIP_CASES)
def test_cluster_recovers_from_bit_flips(
    case: str, members: MemberFactory, kvorum: Path, pytestconfig: pytest.Config
) -> None:
    """Flip 200 bits, or 10,000 with --long."""
    choose_victim, file_glob = BIT_FLIP_CASES[case]
    cluster = [
        members(kvorum, name=f"m{number}", flags=["--self-check-interval=5s"])
        for number in range(3)
    ]
    start_cluster(cluster)
    is_long = pytestconfig.getoption("long")
    workload = bit_flip_injection.run_bit_flip_rounds(
        cluster,
        lambda number: choose_victim(cluster, number),
        rounds=100 if is_long else 5,
        flips_per_round=100 if is_long else 40,
        seed=get_session_seed(),
        file_glob=file_glob,
    )
    assert workload.read_count
