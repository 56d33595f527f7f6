"""Injects bugs (mutations) into Kvorum and reports how quickly the fuzzer detects each one."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from fuzz.fixtures.base import FixtureConfig, FixtureManager, FuzzFixture
from fuzz.mutations import MUTATIONS, InjectableBug
from fuzz.runner import Finding, FuzzRunner
from fuzz.targets import TARGETS
from kvorum.testing.fork_server_client import ForkServerClient

DETECTION_TIMEOUT_SECONDS: Final = 60.0
"""Time limit for detecting each mutation."""
MAX_REQUESTS: Final = 20_000
REPO_ROOT: Final = Path(__file__).parents[1]


class _InjectedBugDetected(Exception):
    """Raised to stop fuzzing at the first confirmed finding."""


def run_mutation_tests(
    names: Sequence[str], seed: int | None, config: FixtureConfig, directory: Path
) -> int:
    """Run the fuzzer against each mutation. If `seed` is None, use the seed that is registered for
    the mutation.

    Return 1 if any mutation is not detected in time.
    """
    missed = 0
    for name in names or MUTATIONS:
        mutation = MUTATIONS[name]
        run_seed = mutation.seed if seed is None else seed
        finding, seconds = detect_mutation(mutation, run_seed, config, directory / name)
        result = (
            f"found after {seconds:.0f} s: {finding.violation.kind}" if finding else "NOT FOUND"
        )
        print(
            f"{name} (--target {mutation.target} --seed {run_seed}): {result}\n"
            f"    {mutation.description}",
            flush=True,
        )
        missed += finding is None or seconds > DETECTION_TIMEOUT_SECONDS
    return 1 if missed else 0


def detect_mutation(
    mutation: InjectableBug,
    seed: int,
    config: FixtureConfig,
    directory: Path,
    *,
    seconds: float = DETECTION_TIMEOUT_SECONDS,
) -> tuple[Finding | None, float]:
    """Run the fuzzer until it detects a mutation. Return (finding, elapsed seconds).

    The elapsed time does not include reproducing the finding on fresh members. The finding is None
    if time runs out or `MAX_REQUESTS` is reached. Findings that also occur without the mutation are
    ignored.
    """
    target = TARGETS[mutation.target]
    clean = FixtureManager(target.create_fixture, directory / "clean", config)
    clean.create_fresh()  # build the cached files before timing starts
    forkserver = _start_mutated_forkserver(mutation)
    mutated = FixtureManager(
        target.create_fixture,
        directory / "mutated",
        config._replace(forkserver=forkserver, mutation=mutation.name),
    )
    findings: list[Finding] = []

    def on_finding(finding: Finding) -> None:
        if finding.reproduced and not any(
            _reproduces_finding(clean.create_fresh(), finding) for _ in range(2)
        ):
            findings.append(finding)
            raise _InjectedBugDetected

    started_at = time.monotonic()
    with suppress(_InjectedBugDetected):
        FuzzRunner(target, seed, mutated, on_finding, shrink_timeout=0).run(
            MAX_REQUESTS, started_at + seconds
        )
    elapsed = (findings[0].seen_at if findings else time.monotonic()) - started_at
    mutated.close()
    clean.close()
    forkserver.close()
    return (findings[0] if findings else None), elapsed


def _start_mutated_forkserver(mutation: InjectableBug) -> ForkServerClient:
    """Start a fork server and inject the mutation into it. The server runs from Python source,
    because compiled modules cannot be patched."""
    saved_environ = dict(os.environ)
    paths = (str(REPO_ROOT), os.environ.get("PYTHONPATH", ""))
    os.environ.update(PYTHONPATH=os.pathsep.join(filter(None, paths)), KVORUM_NO_EXTENSIONS="1")
    try:
        return ForkServerClient(("-m", "fuzz.mutation_launcher", mutation.name))
    finally:
        os.environ.clear()
        os.environ.update(saved_environ)


def _reproduces_finding(fixture: FuzzFixture, finding: Finding) -> bool:
    violations = [fixture.run_case(case) for case in finding.cases]
    return any(
        violation is not None and violation[:2] == finding.violation[:2] for violation in violations
    )
