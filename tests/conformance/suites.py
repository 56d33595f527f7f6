"""Builds etcd's test suites, and lists their tests."""

from __future__ import annotations

import functools
import json
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from tests.harness.etcd37_build import SOURCE_DIR
from tests.harness.go_build import build_go_binary, run_go

SUITES: Final = ("robustness", "e2e", "common")
TESTS_MODULE: Final = "go.etcd.io/etcd/tests/v3"
ROOT_MODULE: Final = "go.etcd.io/etcd/v3@v3.7.3"
"""Only needed for its sample configuration file, so it is not in go.mod."""

RANDOMIZED_TEST: Final = "robustness/TestRobustnessExploratory"
"""Chooses different faults and settings each time. It does not accept a seed."""

TIMING_SENSITIVE_PREFIXES: Final = ("robustness/", "e2e/TestWatchDelay", "e2e/TestFailoverOnDefrag")
"""These tests require a minimum throughput or a maximum latency, so they run one at a time."""


class Job(NamedTuple):
    """One run of a test. ``test`` is ``SUITE/TEST`` or ``SUITE/TEST/SUBTEST``."""

    test: str
    round: int = 1

    @property
    def suite(self) -> str:
        return self.test.partition("/")[0]

    @property
    def name(self) -> str:
        return self.test if self.round == 1 else f"{self.test}.{self.round}"

    @property
    def is_timing_sensitive(self) -> bool:
        return self.test.startswith(TIMING_SENSITIVE_PREFIXES)


@functools.cache
def build_suite(suite: str) -> Path:
    """Return the test binary of a suite. The tag makes ``common`` start real processes."""
    command = ("test", "-c", "-vet=off", "-tags=e2e")
    return build_go_binary(SOURCE_DIR, f"{suite}.test", f"{TESTS_MODULE}/{suite}", command=command)


@functools.cache
def download_module(module: str) -> dict[str, str]:
    """Return Go's description of a module, which includes ``Dir`` and ``Version``."""
    # Inside our module, Go would add a module with an explicit version to go.sum.
    directory = SOURCE_DIR.parent if "@" in module else SOURCE_DIR
    return json.loads(run_go(directory, "mod", "download", "-json", module))


@functools.cache
def list_tests(suite: str) -> list[str]:
    output = subprocess.check_output([build_suite(suite), "-test.list=^Test"], text=True)
    return [f"{suite}/{line}" for line in output.splitlines() if line.startswith("Test")]


def select_jobs(names: Iterable[str], rounds: int) -> list[Job]:
    """Return the jobs for these suites, tests or subtests. Raises ValueError for unknown names."""
    tests: list[str] = []
    for name in names:
        suite, *path = name.split("/")
        if suite not in SUITES:
            raise ValueError(f"unknown suite {suite!r}; choose from {', '.join(SUITES)}")
        if path and f"{suite}/{path[0]}" not in list_tests(suite):
            raise ValueError(f"the suite {suite} has no test {path[0]!r}")
        tests += [name] if path else list_tests(suite)
    return [
        Job(test, index + 1)
        for test in dict.fromkeys(tests)
        for index in range(rounds if test.startswith(RANDOMIZED_TEST) else 1)
    ]


if __name__ == "__main__":
    for suite_name in SUITES:
        build_suite(suite_name)
