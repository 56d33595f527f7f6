"""Tests that a run that has left out tests cannot pass for a complete one."""

from __future__ import annotations

from argparse import Namespace

import pytest

from tests.suites.conformance.__main__ import DEFAULT_ROUNDS, get_run_name, summarize_outcomes
from tests.suites.conformance.outcomes import Outcome, reject_unexpected_skips


@pytest.mark.parametrize(
    ("suite", "other_status", "passed"),
    [("e2e", "PASS", True), ("e2e", "SKIP", False), ("robustness", "PASS", False)],
)
def test_unexpected_skip_fails_the_run(suite: str, other_status: str, passed: bool) -> None:
    test = f"{suite}/Test"
    statuses = {test: "PASS", f"{test}/A": "SKIP", f"{test}/B": other_status}
    outcomes = reject_unexpected_skips({test: Outcome(test, statuses, [])})
    assert summarize_outcomes(list(outcomes.values()))["passed"] == passed


@pytest.mark.parametrize(("extra_rounds", "suffix"), [(-1, "-partial"), (0, ""), (1, "")])
def test_run_with_fewer_rounds_is_partial(extra_rounds: int, suffix: str) -> None:
    options = Namespace(tests=[], bug=None, etcd=False, rounds=DEFAULT_ROUNDS + extra_rounds)
    assert get_run_name(options) == f"conformance-kvorum{suffix}"
