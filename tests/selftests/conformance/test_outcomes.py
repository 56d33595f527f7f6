"""Tests that a failure in etcd's test suite is tolerated only if it is listed as expected."""

from __future__ import annotations

import pytest

from tests.suites.conformance.outcomes import (
    TIMED_OUT,
    ExpectedFailure,
    Outcome,
    count_results,
    evaluate_output,
)

CAUSE = "no bbolt file\n"
LATE_PANIC = "panic: Fail in goroutine after TestA/x has completed\n"


def format_statuses(parent: str, **subtests: str) -> str:
    lines = [f"    --- {status}: TestA/{name} (0.1s)\n" for name, status in subtests.items()]
    return f"--- {parent}: TestA (0.1s)\n" + "".join(lines)


def evaluate(output: str, exit_code: int, *listed: str) -> Outcome:
    failure = ExpectedFailure([f"e2e/{name}" for name in listed], CAUSE, "", "")
    return evaluate_output("e2e/TestA", output, exit_code, [failure])


def test_parent_is_skipped_if_all_subtests_are() -> None:
    assert evaluate(format_statuses("PASS", x="SKIP", y="PASS"), 0).result == "passed"
    assert evaluate(format_statuses("PASS", x="SKIP"), 0).result == "skipped"


@pytest.mark.parametrize("listed", ["TestA", "TestA/x"])
def test_listed_failure_needs_its_cause(listed: str) -> None:
    output = format_statuses("FAIL", x="FAIL")
    assert evaluate(CAUSE + output, 1, listed).result == "expected failure"
    assert evaluate(output, 1, listed).result == "failed"


def test_failure_that_may_pass_still_needs_its_cause() -> None:
    listed = [ExpectedFailure(["e2e/TestA"], CAUSE, "", "", may_pass=True)]
    passed, failed = format_statuses("PASS"), format_statuses("FAIL")
    assert evaluate_output("e2e/TestA", passed, 0, listed).result == "passed"
    assert evaluate_output("e2e/TestA", CAUSE + failed, 1, listed).result == "expected failure"
    assert evaluate_output("e2e/TestA", failed, 1, listed).result == "failed"
    assert evaluate_output("e2e/TestA", format_statuses("SKIP"), 0, listed).result == "failed"


def test_entry_does_not_cover_longer_names() -> None:
    output = CAUSE + format_statuses("FAIL", x="FAIL", xy="FAIL")
    assert evaluate(output, 1, "TestA/x", "TestAB").problems == ["e2e/TestA/xy failed"]


@pytest.mark.parametrize("subtests", [{"x": "PASS"}, {"x": "SKIP"}, {}])
def test_listed_test_must_fail(subtests: dict[str, str]) -> None:
    [problem] = evaluate(format_statuses("PASS", **subtests), 0, "TestA/x").problems
    assert "did not fail" in problem


def test_missing_subtest_is_reported() -> None:
    assert evaluate_output("e2e/TestA/typo", format_statuses("PASS"), 0, []).result == "failed"


def test_timeout_is_never_expected() -> None:
    assert evaluate(CAUSE + "panic: test timed out after 20m0s\n", 2, "TestA").result == "failed"


def test_only_leak_check_may_fail_after_pass() -> None:
    output = format_statuses("PASS") + "PASS\n"
    assert evaluate(output, 1).result == "failed"
    assert (
        evaluate(output + "Unexpected goroutines running after all test(s).", 1).result == "passed"
    )


@pytest.mark.parametrize("panic", [LATE_PANIC, format_statuses("FAIL", x="FAIL") + "panic: nil\n"])
def test_panic_is_expected_only_if_whole_test_is_listed(panic: str) -> None:
    assert evaluate(CAUSE + panic, 2, "TestA").result == "expected failure"
    assert evaluate(CAUSE + panic, 2, "TestA/x").result == "failed"


def test_only_robustness_is_counted_by_scenario() -> None:
    output = format_statuses("FAIL", x="PASS", y="FAIL", z="SKIP")
    runs = [("e2e/TestA", output), ("robustness/TestA", output), ("robustness/TestKilled", "")]
    assert count_results(evaluate_output(test, text, 1, []) for test, text in runs) == {
        "e2e": {"failed": 1},
        "robustness": {"passed": 1, "failed": 2, "skipped": 1},
    }


TIMEOUT_ERROR = "    main_test.go:120: linearization: Timeout\n"


def evaluate_scenario(status: str, errors: str, verdict: str | None) -> Outcome:
    output = (
        "=== RUN   TestA\n=== RUN   TestA/x\n    logger.go:146: INFO Linearization timed out\n"
        f"{errors}=== RUN   TestA/y\n{format_statuses(status, x=status, y='PASS')}"
    )
    verdicts = {} if verdict is None else {"TestA_x": verdict}
    return evaluate_output("robustness/TestA", output, int(status == "FAIL"), [], verdicts)


def test_accepted_timeout_is_neither_a_failure_nor_a_plain_pass() -> None:
    outcome = evaluate_scenario("FAIL", TIMEOUT_ERROR, "accepted")
    assert (outcome.result, outcome.problems) == (TIMED_OUT, [])
    assert count_results([outcome]) == {"robustness": {"passed": 1, TIMED_OUT: 1}}


@pytest.mark.parametrize(
    ("status", "errors", "verdict"),
    [
        ("FAIL", TIMEOUT_ERROR, "rejected: the log lacks a write"),
        ("FAIL", TIMEOUT_ERROR, None),
        ("FAIL", "    cluster.go:90: \n        Error Trace:\n" + TIMEOUT_ERROR, "accepted"),
        ("FAIL", "    main_test.go:170: hashes differ\n" + TIMEOUT_ERROR, "accepted"),
        ("FAIL", "    main_test.go:120: linearization: Failure: illegal\n", "accepted"),
        ("PASS", "", "rejected: the log lacks a write"),
    ],
)
def test_second_checker_excuses_only_a_timeout(
    status: str, errors: str, verdict: str | None
) -> None:
    counts = count_results([evaluate_scenario(status, errors, verdict)])
    assert counts == {"robustness": {"passed": 1, "failed": 1}}
