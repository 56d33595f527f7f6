"""Runs a few cases of the corruption matrix. ``make corruption`` runs all of them."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.random_seeds import get_session_seed
from tests.e2e.corruption.matrix.case_runner import RecoveryOutcome, run_case
from tests.e2e.corruption.matrix.pairwise_cases import (
    CorruptionCase,
    get_value_pairs,
    list_valid_cases,
    select_pairwise_cases,
)


def test_selected_cases_cover_every_pair() -> None:
    covered = set().union(*map(get_value_pairs, select_pairwise_cases(get_session_seed())))
    assert all(get_value_pairs(case) <= covered for case in list_valid_cases())


@pytest.mark.parametrize(
    ("run", "outcome"),
    [
        ("up,missing,wal,leader,healthy,victim", RecoveryOutcome.REPLACED),
        ("etcd,older-page,authRoles,follower,healthy,helper", RecoveryOutcome.REPAIRED),
    ],
    ids=["log", "database"],
)
def test_member_recovers(
    run: str, outcome: RecoveryOutcome, tmp_path: Path, etcd37_binary: Path
) -> None:
    assert run_case(CorruptionCase(*run.split(",")), 1, tmp_path, etcd37_binary) is outcome
