"""What the clients saw in one phase of the test, and the checks of their guarantees."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any, Final, NamedTuple

from kvorum import Entry
from kvorum.recipes import Job
from kvorum.testing.history import GetResult, Operation, Put
from kvorum.testing.linearizability import check

ADDITIONS_PER_COUNTER: Final = 30
"""Each adds another power of 4, so the total shows how often each of them was applied."""
PERMITS: Final = 2
RATE_LIMIT: Final = 4
RATE_PERIOD_SECONDS: Final = 1.0
JOB_PERIOD: Final = timedelta(seconds=1)


@dataclass
class Hold:
    """A time during which ``held`` was true."""

    resource: str
    token: int
    start: float
    end: float


@dataclass
class Write:
    """A write with a unique name. It has an unknown outcome unless one of these is set."""

    acknowledged_at: float = math.inf
    has_failed: bool = False

    def check_applied(self, times: int, name: str) -> None:
        assert times <= 1, f"{name} was applied {times} times"
        assert not (times and self.has_failed), f"{name} was reported as failed, but applied"
        assert times or self.acknowledged_at == math.inf, f"{name} was acknowledged, but lost"


@dataclass
class WatchedRange:
    """The entries that a watch has returned for the revisions in ``(after, until]``."""

    after: int
    until: int
    entries: list[Entry] = field(default_factory=list)


class PeriodicRun(NamedTuple):
    token: int
    started_at: datetime
    due: datetime


class Record:
    """Any thread can add to it."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.appends: dict[str, Write] = {}
        self.watched: list[WatchedRange] = []
        self.holds: list[Hold] = []
        self.additions: dict[int, Write] = {}
        self.jobs: dict[str, Write] = {}
        self.job_ids: dict[str, set[str]] = defaultdict(set)
        self.done_jobs: set[str] = set()
        """The jobs whose block has run to its end."""
        self.finished_jobs: list[str] = []
        """Those whose removal was then confirmed."""
        self.failures: dict[tuple[str, int], float] = {}
        """When each attempt of a job has failed."""
        self.runs: list[PeriodicRun] = []
        self.permits: list[tuple[float, float]] = []

    def check_register(self) -> None:
        # An unanswered write that nobody has read can always come last, and only slows the search.
        reads = [op.result for op in self.operations if isinstance(op.result, GetResult)]
        seen = {Put(kv.key, kv.value) for read in reads for kv in read.kvs}
        result = check(op for op in self.operations if op.result or op.request in seen)
        assert result.ok, result.explanation

    def check_log(self, log: dict[str, Entry]) -> None:
        """Each key is written once, so the final state is also the history."""
        for name, write in self.appends.items():
            for key in (f"{name}/a", f"{name}/b"):
                write.check_applied(log[key].version if key in log else 0, key)
        history = sorted(log.values(), key=lambda entry: (entry.mod_revision, entry.key))
        for watch in self.watched:
            expected = [e for e in history if watch.after < e.mod_revision <= watch.until]
            assert watch.entries == expected, f"a watch after {watch.after} has a gap"

    def check_mirror(self, entries: dict[str, Entry], since: float) -> None:
        for name, write in self.appends.copy().items():
            assert write.acknowledged_at > since or f"{name}/a" in entries, f"{name} is missing"
            assert (f"{name}/a" in entries) == (f"{name}/b" in entries), (
                f"half of {name} is missing"
            )

    def check_holds(self) -> None:
        holders: Counter[str] = Counter()
        holds = [hold for hold in self.holds if hold.start < hold.end]
        edges = [(h.start, 1, h.resource) for h in holds] + [(h.end, -1, h.resource) for h in holds]
        limits = {"read": math.inf, "semaphore": PERMITS}
        for time, delta, resource in sorted(edges):
            holders[resource] += delta
            assert holders[resource] <= limits.get(resource, 1), f"{resource} is shared at {time}"
            assert not (holders["read"] and holders["write"]), f"a reader and a writer at {time}"
        for a, b in pairwise(sorted(holds, key=lambda hold: (hold.resource, hold.start))):
            if a.resource == b.resource and a.resource not in limits:
                assert a.token < b.token, f"the token has not grown: {a}, {b}"

    def check_counters(self, totals: list[int]) -> None:
        for number, write in self.additions.items():
            counter, digit = divmod(number, ADDITIONS_PER_COUNTER)
            write.check_applied(totals[counter] // 4**digit % 4, f"addition {number}")

    def check_jobs(self, queued: list[Entry]) -> None:
        no_lease: Any = None
        for entry in queued:
            self.job_ids[entry.text].add(Job(no_lease, entry).id)
        assert len({entry.text for entry in queued}) == len(queued), "a job is queued twice"
        accounted_for = self.done_jobs | {entry.text for entry in queued}
        for name, write in self.jobs.items():
            write.check_applied(len(self.job_ids[name]), f"job {name}")
            assert name in accounted_for or not self.job_ids[name], f"job {name} was dropped"
        assert len(set(self.finished_jobs)) == len(self.finished_jobs), "a job was finished twice"

    def check_periodic_runs(self) -> None:
        for a, b in pairwise(sorted(self.runs)):
            assert not (b.due - a.due) % JOB_PERIOD, f"the schedule has moved: {a}, {b}"
            assert (a.due, a.token) < (b.due, b.token), f"a finished run was repeated: {a}, {b}"
            assert a.due <= a.started_at, f"a run has started early: {a}"
            # A run only covers the periods that had begun when it started.
            assert b.due - JOB_PERIOD <= a.started_at, f"a period was skipped: {a}, {b}"

    def check_rate_limit(self) -> None:
        for first, _ in self.permits:
            last = first + RATE_PERIOD_SECONDS
            count = sum(first <= start and end < last for start, end in self.permits)
            assert count <= RATE_LIMIT, f"{count} permits from {first} on"
