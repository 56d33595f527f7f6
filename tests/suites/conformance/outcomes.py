"""Parses the output of a Go test, and compares it with ``expected_failures.toml``."""

from __future__ import annotations

import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

EXPECTED_FAILURES_PATH: Final = Path(__file__).with_name("expected_failures.toml")
_STATUS_LINE: Final = re.compile(r"^ *--- (PASS|FAIL|SKIP): (\S+) \(", re.MULTILINE)
_LEAK_AFTER_PASS: Final = "\nPASS\nUnexpected goroutines running after all test(s)"
"""Some tests do not wait for their server to exit. When such a test runs on its own, the goroutine
that reads the server's output is still running at the end, and the suite reports it as a leak."""
_PANIC_LINE: Final = re.compile(r"^panic: ", re.MULTILINE)
_LATE_FAILURE_LINE: Final = re.compile(r"^panic: Fail in goroutine after (\w+)", re.MULTILINE)
"""If an assertion fails after its subtest has timed out, Go panics without printing any status."""
_SECTION_LINE: Final = re.compile(r"^=== (?:RUN|NAME|CONT) +(\S+)$", re.MULTILINE)
_MESSAGE_LINE: Final = re.compile(r"^ +(\w+)\.go:\d+: ?(.*)", re.MULTILINE)
_LOGGING_FILES: Final = frozenset({"logger", "testing", "network", "cluster"})
"""Go prints errors and other messages alike. These files of the suite only log, unless they end
the scenario, or an assertion fails, whose first line is empty."""
_TIMEOUT_MESSAGE: Final = re.compile(r"linearization: (Timeout|DeadlineExceeded)\b")
TIMED_OUT: Final = "accepted by revision after a timeout"
"""The result of a scenario for which etcd's checker has no verdict, and which the second checker
accepts."""


class ExpectedFailure(NamedTuple):
    """An entry in ``expected_failures.toml``. The fields are documented in that file."""

    tests: list[str]
    output: str
    reason: str
    link: str
    servers: tuple[str, ...] = ("kvorum",)
    may_pass: bool = False


class Outcome(NamedTuple):
    """The result of a job. ``problems`` is empty if the job behaved as expected.

    ``statuses`` maps the name of each test and subtest to PASS, FAIL or SKIP, or to TIMEOUT if the
    result is `TIMED_OUT`.
    """

    test: str
    statuses: dict[str, str]
    problems: list[str]

    @property
    def timeouts(self) -> list[str]:
        return [test for test, status in self.statuses.items() if status == "TIMEOUT"]

    @property
    def result(self) -> str:
        if self.problems:
            return "failed"
        if self.timeouts:
            return TIMED_OUT
        if "FAIL" in self.statuses.values():
            return "expected failure"
        has_passed = any(self.statuses[test] == "PASS" for test in find_leaves(self.statuses))
        return "passed" if has_passed else "skipped"


def load_expected_failures(server: str) -> list[ExpectedFailure]:
    """Return the expected failures for ``server``, which is either "kvorum" or "etcd"."""
    entries = tomllib.loads(EXPECTED_FAILURES_PATH.read_text())["failure"]
    failures = (ExpectedFailure(**entry) for entry in entries)
    return [failure for failure in failures if server in failure.servers]


def is_within(test: str, parent: str) -> bool:
    """Return whether ``test`` is ``parent`` or one of its subtests."""
    return f"{test}/".startswith(f"{parent}/")


def find_leaves(tests: Iterable[str]) -> list[str]:
    """Filter out every test that is a parent of another test in the list, and return the rest."""
    names = list(tests)
    return [name for name in names if not any(other.startswith(f"{name}/") for other in names)]


def _parse_statuses(suite: str, output: str) -> dict[str, str]:
    statuses = {f"{suite}/{name}": status for status, name in _STATUS_LINE.findall(output)}
    return statuses | {f"{suite}/{name}": "FAIL" for name in _LATE_FAILURE_LINE.findall(output)}


def _has_only_timed_out(scenario: str, output: str) -> bool:
    """Whether a timeout of etcd's checker is the only error of a scenario and its parents."""
    _, *sections = _SECTION_LINE.split(output)
    messages = [
        message
        for name, text in zip(sections[::2], sections[1::2], strict=True)
        if is_within(scenario.partition("/")[2], name)
        for file, message in _MESSAGE_LINE.findall(text)
        if not (message and file in _LOGGING_FILES)
    ]
    return len(messages) == 1 and bool(_TIMEOUT_MESSAGE.match(messages[0]))


def get_report_name(scenario: str) -> str:
    """Return the name of the directory in which etcd's suite saves a scenario's history."""
    return scenario.partition("/")[2].replace("/", "_")


def evaluate_output(
    test: str,
    output: str,
    exit_code: int,
    expected: list[ExpectedFailure],
    verdicts: Mapping[str, str] | None = None,
) -> Outcome:
    """Return the outcome of a test, given the output of ``go test -v``. ``verdicts`` has those of
    the second checker, by the name of the report."""
    statuses = _parse_statuses(test.partition("/")[0], output)
    failed = find_leaves(name for name, status in statuses.items() if status == "FAIL")
    reasons = {name: failure for failure in expected for name in failure.tests}
    problems = []
    for name in failed:
        failure = next((reasons[parent] for parent in reasons if is_within(name, parent)), None)
        if _has_only_timed_out(name, output):
            if (verdicts or {}).get(get_report_name(name)) == "accepted":
                statuses[name] = "TIMEOUT"
            else:
                problems.append(f"{name} failed: etcd's checker timed out")
        elif failure is None:
            problems.append(f"{name} failed")
        elif not re.search(failure.output, output):
            problems.append(f"{name} failed, but its output lacks {failure.output!r}")
    for name in find_leaves(statuses):
        if (verdict := (verdicts or {}).get(get_report_name(name), "accepted")) != "accepted":
            statuses[name] = "FAIL"
            problems.append(f"{name}, checked by revision: {verdict}")
    for name, failure in reasons.items():
        allowed = ("FAIL", "PASS") if failure.may_pass else ("FAIL",)
        if is_within(name, test) and statuses.get(name) not in allowed:
            problems.append(f"{name} is listed as an expected failure, but did not fail")
    if not any(is_within(name, test) for name in statuses):
        problems.append(f"{test} does not exist or did not finish")
    elif exit_code and not failed and _LEAK_AFTER_PASS not in output:
        problems.append(f"{test} exited with code {exit_code}")
    elif failed and _PANIC_LINE.search(output) and not any(is_within(test, n) for n in reasons):
        problems.append(f"{test} panicked, so some subtests may not have run")
    return Outcome(test, statuses, problems)


def reject_unexpected_skips(outcomes: dict[str, Outcome]) -> dict[str, Outcome]:
    """Add a problem for each skipped robustness scenario, or for every skip if no test has run.
    etcd's tests skip themselves if they do not detect failpoints, which Kvorum always has."""
    has_only_skips = all(outcome.result == "skipped" for outcome in outcomes.values())
    checked = {}
    for name, outcome in outcomes.items():
        must_run = has_only_skips or is_within(outcome.test, "robustness")
        skips = [
            f"{test} was skipped"
            for test, status in outcome.statuses.items()
            if must_run and status == "SKIP"
        ]
        checked[name] = outcome._replace(problems=outcome.problems + skips)
    return checked


def count_results(outcomes: Iterable[Outcome]) -> dict[str, Counter[str]]:
    """Count the results for each suite. Each top-level test counts once, except in ``robustness``
    and ``stalls``, where each run of a scenario is counted separately."""
    counts: dict[str, Counter[str]] = {}
    for outcome in outcomes:
        suite = outcome.test.partition("/")[0]
        results = [outcome.result]
        if suite in ("robustness", "stalls"):
            names = {
                "PASS": "passed",
                "SKIP": "skipped",
                "FAIL": outcome.result,
                "TIMEOUT": TIMED_OUT,
            }
            results = [names[outcome.statuses[test]] for test in find_leaves(outcome.statuses)]
            if outcome.problems and "failed" not in results:
                results.append("failed")
        counts.setdefault(suite, Counter()).update(results)
    return counts
