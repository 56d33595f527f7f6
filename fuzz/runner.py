"""Runs generated cases against a target and shrinks the ones that fail."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from fuzz.fixtures.base import FixtureManager, FuzzFixture
from fuzz.fuzz_case import (
    CANARY_DELAYED,
    CANARY_REJECTED,
    MEMBER_UNRESPONSIVE,
    RESPONSES_DIFFER,
    FuzzCase,
    Violation,
)
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.shrink import SHRINK_TIMEOUT_SECONDS, ChoiceSequence, shrink_choices
from fuzz.targets.base import FuzzTarget
from harness.sequence_shrinker import shrink_failing_sequence as shrink_steps

UNLIMITED: Final = 10**9
REQUESTS_PER_EPISODE: Final = 1000
"""The servers are replaced with fresh ones after this many requests."""
FLAKY_KINDS: Final = (CANARY_DELAYED, CANARY_REJECTED, RESPONSES_DIFFER, MEMBER_UNRESPONSIVE)
"""Kinds of violations that are reported only if they can be reproduced, because a busy machine or
an expired lease can also cause them."""
MAX_STEP_SHRINK_ATTEMPTS: Final = 12
"""The maximum number of replays to spend on working out which of the earlier requests are needed to
trigger a violation."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A violation, together with the minimized test cases that trigger it."""

    target: str
    seed: int
    number: int
    violation: Violation
    cases: list[FuzzCase]
    reproduced: bool
    """Whether the violation occurred again on fresh servers."""
    seen_at: float
    """When the violation was first seen, on the monotonic clock."""

    def __str__(self) -> str:
        lines = [
            f"--seed {self.seed} --target {self.target}, request {self.number}:"
            f" {self.violation.kind}"
        ]
        lines += [self.violation.details, *(case.format_reproducer() for case in self.cases)]
        return "\n".join(lines if self.reproduced else [*lines, "(could not be reproduced)"])


@dataclass(slots=True)
class FuzzRunner:
    """Fuzzes one target with one seed."""

    target: FuzzTarget
    seed: int
    fixtures: FixtureManager
    on_finding: Callable[[Finding], None]
    shrink_timeout: float = SHRINK_TIMEOUT_SECONDS
    """Time limit for shrinking the last request of a finding, in seconds."""
    seen_signatures: set[tuple[str, str]] = field(default_factory=set)
    request_count: int = 0

    def run(self, count: int, deadline: float = float("inf")) -> None:
        """Run until `count` requests have been sent or the deadline has passed."""
        while self.request_count < count and time.monotonic() < deadline:
            self._run_episode(min(REQUESTS_PER_EPISODE, count - self.request_count), deadline)

    def _run_episode(self, count: int, deadline: float) -> None:
        fixture, sequences = self.fixtures.create_fresh(), []
        for sequence, case in self._generate_cases(count):
            sequences.append(sequence)
            violation = fixture.run_case(case)
            if violation is not None and self._record_if_new(violation):
                self._shrink_and_report([(violation, sequences)])
                return
            if (violation is not None and not fixture.is_usable()) or time.monotonic() > deadline:
                return

    def _shrink_and_report(self, pending: list[tuple[Violation, list[ChoiceSequence]]]) -> None:
        """Shrink and report each violation, including new ones discovered while shrinking."""
        dismissed: set[tuple[str, str]] = set()
        for violation, sequences in pending:
            reproducer = _ViolationReproducer(self.target, self.fixtures, violation)
            finding = self._shrink_finding(reproducer, sequences)
            if finding.reproduced or violation.kind not in FLAKY_KINDS:
                self.on_finding(finding)
            else:
                dismissed.add((violation.kind, violation.signature))
            pending += [
                other for other in reproducer.other_violations if self._record_if_new(other[0])
            ]
        # Dismissed violations stay marked as seen until this point. Otherwise, two flaky violations
        # could each be rediscovered while the other is being shrunk, and the loop above would never
        # end.
        self.seen_signatures -= dismissed

    def _generate_cases(self, count: int) -> Iterator[tuple[ChoiceSequence, FuzzCase]]:
        for _ in range(count):
            choices = ReplayableRandomSource(
                random.Random(f"{self.seed} {self.target.name} {self.request_count}")
            )
            case = self.target.generate_case(choices)
            self.request_count += 1
            yield choices.drawn, case

    def _record_if_new(self, violation: Violation) -> bool:
        key = violation.kind, violation.signature
        if key in self.seen_signatures:
            return False
        self.seen_signatures.add(key)
        return True

    def _shrink_finding(
        self, reproducer: _ViolationReproducer, sequences: list[ChoiceSequence]
    ) -> Finding:
        """Build a finding with as few requests as possible, and simplify the last request."""
        reproduced, seen_at = True, time.monotonic()
        if reproducer.can_reproduce(sequences[-1:]):
            sequences = sequences[-1:]
        elif reproducer.can_reproduce(sequences):
            sequences = shrink_steps(sequences, reproducer.can_reproduce, MAX_STEP_SHRINK_ATTEMPTS)
        else:
            sequences, reproduced = sequences[-1:], False
        if reproduced:
            *before, last = sequences
            sequences = [
                *before,
                shrink_choices(
                    last,
                    lambda sequence: reproducer.can_reproduce([*before, sequence]),
                    self.shrink_timeout,
                ),
            ]
        cases = [
            self.target.generate_case(ReplayableRandomSource(replay=sequence))
            for sequence in sequences
        ]
        return Finding(
            self.target.name,
            self.seed,
            self.request_count - 1,
            reproducer.violation,
            cases,
            reproduced,
            seen_at,
        )


class _ViolationReproducer:
    """Checks whether a list of requests triggers the same violation on healthy servers."""

    def __init__(self, target: FuzzTarget, fixtures: FixtureManager, violation: Violation) -> None:
        self._target = target
        self._fixtures = fixtures
        self.violation = violation
        self.other_violations: list[tuple[Violation, list[ChoiceSequence]]] = []
        self._fixture: FuzzFixture | None = None

    def can_reproduce(self, sequences: list[ChoiceSequence]) -> bool:
        """Return whether the requests trigger the violation on fresh servers.

        If there is only one request, it is first tried on the servers from the previous attempt, to
        save time. If the violation occurs there, it must still be confirmed on fresh servers,
        because earlier attempts may have left state behind.
        """
        if (
            self._fixture is not None
            and len(sequences) == 1
            and not self._replay_once(self._fixture, sequences)
        ):
            return False
        self._fixture = self._fixtures.create_fresh()
        return self._replay_once(self._fixture, sequences)

    def _replay_once(self, fixture: FuzzFixture, sequences: list[ChoiceSequence]) -> bool:
        for sequence in sequences:
            violation = fixture.run_case(
                self._target.generate_case(ReplayableRandomSource(replay=sequence))
            )
            if violation is not None:
                break
        if not fixture.is_usable():
            self._fixture = None
        if violation is not None and violation[:2] == self.violation[:2]:
            self.violation = violation
            return True
        if violation is not None:
            self.other_violations.append((violation, sequences))
        return False
