"""A disk that changes bits never makes a wrong answer, and the others cure what it has done."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from tests.e2e.crash import flips
from tests.harness.cluster import start_cluster
from tests.harness.member import Member, MemberFactory
from tests.harness.seeds import session_seed

Choose = Callable[[Sequence[Member], int], Member]

CASES: dict[str, tuple[Choose, str]] = {
    "all files of a member": (lambda members, _: members[2], "*"),
    "all files of the leader": (lambda members, _: flips.lead(members, members[2]), "*"),
    "the databases of two members": (lambda members, number: members[number % 2], "kvorum.mdb"),
}


@pytest.mark.parametrize("case", CASES)
def test_bits_that_the_disk_has_changed(
    case: str, members: MemberFactory, kvorum: Path, pytestconfig: pytest.Config
) -> None:
    """10,000 of them with --long."""
    choose, only = CASES[case]
    made = [
        members(kvorum, name=f"m{number}", flags=["--self-check-interval=5s"])
        for number in range(3)
    ]
    start_cluster(made)
    is_long = pytestconfig.getoption("long")
    load = flips.run(
        made,
        lambda number: choose(made, number),
        rounds=100 if is_long else 5,
        flips=100 if is_long else 40,
        seed=session_seed(),
        only=only,
    )
    assert load.reads
