"""Test how the fuzzer decides which violations to report."""

from __future__ import annotations

from itertools import chain, repeat
from unittest.mock import Mock

from fuzz.fuzz_case import RESPONSES_DIFFER, Violation
from fuzz.runner import Finding, FuzzRunner


def test_flaky_violation_does_not_suppress_real_one() -> None:
    violation = Violation(RESPONSES_DIFFER, "signature", "details")
    findings: list[Finding] = []
    fixtures = Mock()
    run_case = fixtures.create_fresh.return_value.run_case
    runner = FuzzRunner(Mock(), 0, fixtures, findings.append)
    run_case.side_effect = chain([violation], repeat(None))
    runner.run(1)
    assert not findings
    run_case.side_effect = repeat(violation)
    runner.run(3)
    assert [finding.violation for finding in findings] == [violation]
