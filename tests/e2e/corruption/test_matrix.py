"""A few runs of the matrix. ``make damage-matrix`` does all of them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.corruption.matrix.plan import Run, pairs, pairwise, possible_runs
from tests.e2e.corruption.matrix.run import Outcome, perform
from tests.harness.seeds import session_seed


def test_the_plan_covers_every_pair() -> None:
    covered = set().union(*map(pairs, pairwise(session_seed())))
    assert all(pairs(run) <= covered for run in possible_runs())


@pytest.mark.parametrize(
    "run",
    [
        "up,missing,wal,leader,healthy,victim",
        "etcd,older-page,authRoles,follower,etcd,helper",
    ],
)
def test_a_member_repairs_itself(run: str, tmp_path: Path, new_etcd: Path) -> None:
    assert perform(Run(*run.split(",")), 1, tmp_path, new_etcd) is Outcome.REPAIRED
