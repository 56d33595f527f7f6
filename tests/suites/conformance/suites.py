"""Builds etcd's test suites, and lists their tests."""

from __future__ import annotations

import functools
import json
import shutil
import subprocess
import tempfile
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from harness.etcd37_build import SOURCE_DIR
from harness.go_build import BUILD_FLAGS, GoError, build_go_binary, run_go

SUITES: Final = ("robustness", "e2e", "common")
STALLS_SUITE: Final = "stalls"
"""The scenarios of ``robustness`` with only the failpoints that sleep. It only runs on request."""
ALL_SUITES: Final = (*SUITES, STALLS_SUITE)
TESTS_MODULE: Final = "go.etcd.io/etcd/tests/v3"
ROOT_MODULE: Final = "go.etcd.io/etcd/v3@v3.7.3"
"""This module is not listed in go.mod, because we only need its sample configuration file."""

STALLS_TEST: Final = f"{STALLS_SUITE}/TestStalls"
RANDOMIZED_TESTS: Final = ("robustness/TestRobustnessExploratory", STALLS_TEST)
"""These tests pick different faults and settings on every run, and cannot be given a seed."""

TIMING_SENSITIVE_PREFIXES: Final = (
    "robustness/",
    STALLS_TEST,
    "e2e/TestWatchDelay",
    "e2e/TestFailoverOnDefrag",
    "e2e/TestCtlV3AuthCertCNWithWithConcurrentOperation",
    "e2e/TestCtlV3AuthFromKeyPerm",
    "e2e/TestCtlV3ConsistentMemberList",
    "e2e/TestEtcdHealthyWithTinySnapshotCatchupEntries",
    "e2e/TestGracefulShutdown",
    "e2e/TestGrpcProxyAutoSync",
    "e2e/TestRecoverSnapshotBackend",
    "e2e/TestSnapDB",
)
"""These tests fail if throughput is too low or latency is too high, so they run one at a time."""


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
    """Build a suite's test binary and return its path. The ``e2e`` build tag makes the ``common``
    suite start real server processes."""
    command = ("test", "-c", "-vet=off", "-tags=e2e")
    if suite == STALLS_SUITE:
        return _build_stalls_suite(command)
    return build_go_binary(SOURCE_DIR, f"{suite}.test", f"{TESTS_MODULE}/{suite}", command=command)


def _build_stalls_suite(command: tuple[str, ...]) -> Path:
    """Our test calls functions in a test file of etcd, so Go needs both files in one directory."""
    ours = Path(__file__).with_name("stalls_test.go")
    theirs = Path(download_module(TESTS_MODULE)["Dir"], "robustness", "main_test.go")
    name = f"{STALLS_SUITE}-{zlib.crc32(ours.read_bytes()):x}.test"
    with tempfile.TemporaryDirectory() as directory:
        sources = [shutil.copy(path, directory) for path in (ours, theirs)]
        return build_go_binary(SOURCE_DIR, name, *sources, command=command)


def explain_history(report_dir: Path) -> str:
    """Describe where the history of a failed robustness scenario stops being linearizable."""
    program = Path(__file__).with_name("explain_history.go")
    try:
        return run_go(SOURCE_DIR, "run", *BUILD_FLAGS, str(program), str(report_dir))
    except GoError as error:
        return f"Cannot explain this history: {error}"


def check_by_revision(report_dir: Path) -> str:
    """Return the second checker's verdict on a history: "accepted", or else why not."""
    program = Path(__file__).with_name("check_by_revision.go")
    try:
        output = run_go(SOURCE_DIR, "run", *BUILD_FLAGS, str(program), str(report_dir))
    except GoError as error:
        return f"no verdict: {error}"
    return output.splitlines()[-1]


@functools.cache
def download_module(module: str) -> dict[str, str]:
    """Download a Go module and return its metadata, including ``Dir`` and ``Version``."""
    # If the version is given explicitly, run Go outside our own module so that it does not add the
    # download to our go.sum.
    directory = SOURCE_DIR.parent if "@" in module else SOURCE_DIR
    return json.loads(run_go(directory, "mod", "download", "-json", module))


@functools.cache
def list_tests(suite: str) -> list[str]:
    if suite == STALLS_SUITE:
        return [STALLS_TEST]
    output = subprocess.check_output([build_suite(suite), "-test.list=^Test"], text=True)
    return [f"{suite}/{line}" for line in output.splitlines() if line.startswith("Test")]


def select_jobs(names: Iterable[str], rounds: int) -> list[Job]:
    """Return the jobs for these suites, tests or subtests. Raises ValueError for unknown names."""
    tests: list[str] = []
    for name in names:
        suite, *path = name.split("/")
        if suite not in ALL_SUITES:
            raise ValueError(f"unknown suite {suite!r}; choose from {', '.join(ALL_SUITES)}")
        if path and f"{suite}/{path[0]}" not in list_tests(suite):
            raise ValueError(f"the suite {suite} has no test {path[0]!r}")
        tests += [name] if path else list_tests(suite)
    return [
        Job(test, index + 1)
        for test in dict.fromkeys(tests)
        for index in range(rounds if test.startswith(RANDOMIZED_TESTS) else 1)
    ]


if __name__ == "__main__":
    for suite_name in SUITES:
        build_suite(suite_name)
