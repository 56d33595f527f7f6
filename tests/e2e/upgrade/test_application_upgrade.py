"""An application with recipes and Celery moves to this release and back, one host at a time.

The seed chooses the work, the order of the hosts, and the host that is killed instead of stopped.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Iterator
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest

from harness.polling import HANG_SECONDS, wait_for
from tests.e2e.local.stores import Machine
from tests.e2e.upgrade.deployment import HOSTS, Deployment, Record
from tests.e2e.upgrade.releases import InstalledRelease

MAX_UNACKNOWLEDGED: Final = 4
"""How many of a killed process's last runs may be repeated. A worker prefetches four tasks."""
CAPACITIES: Final = {"semaphore": 2, "document": 3}
"""What `shop` allows at once. Everything else has one holder."""
CALLS_PER_SECOND: Final = 2


@pytest.fixture(params=["local", "join"])
def deployment(request: pytest.FixtureRequest, tmp_path: Path, seed: int) -> Iterator[Deployment]:
    machine = Machine(tmp_path)
    yield Deployment(machine, request.param, seed)
    machine.kill_all()


def roll_out(deployment: Deployment, release: InstalledRelease, rng: random.Random) -> None:
    """One of the first two hosts is killed, so both releases are there to take over its work."""
    hosts = rng.sample(HOSTS, len(HOSTS))
    victim = rng.choice(hosts[:2])
    for host in hosts:
        (deployment.kill if host == victim else deployment.stop)(host)
        deployment.start(host, release)
        deployment.wait_for_work()


def list_missing_runs(deployment: Deployment) -> list[str]:
    """Return the accepted jobs and tasks that have not reached their last attempt or step."""
    journal = deployment.read_journal()
    done: defaultdict[str, set[int]] = defaultdict(set)
    for record in journal:
        if record.kind in ("took", "ran"):
            done[record.name].add(record.value)
    jobs = [r.name for r in journal if r.kind == "queued" and max(done[r.name] | {0}) < r.value]
    return jobs + [r.name for r in journal if r.kind == "sent" and len(done[r.name]) < r.value[1]]


def list_excused(deployment: Deployment, kind: str) -> set[str]:
    """Return the names of the runs that a killed process may not have acknowledged."""
    runs = deployment.read_journal(kind)
    by_process = ([run for run in runs if run.process == label] for label in deployment.killed)
    return {run.name for own in by_process for run in own[-MAX_UNACKNOWLEDGED:]}


def check_repetitions(deployment: Deployment) -> None:
    for kind in ("ran", "reported"):
        runs = Counter((run.name, run.value) for run in deployment.read_journal(kind))
        repeated = {name for (name, _), times in runs.items() if times > 1}
        assert repeated <= list_excused(deployment, kind), kind
    takes = Counter(take.name for take in deployment.read_journal("took"))
    repeated = {
        job.name for job in deployment.read_journal("queued") if takes[job.name] > job.value
    }
    assert repeated <= list_excused(deployment, "took")


def check_beat(deployment: Deployment) -> None:
    """A killed beat may also have sent one run without recording it."""
    ticks = Counter(tick.name for tick in deployment.read_journal("ticked"))
    repeated = {due for due, times in ticks.items() if times > 1}
    assert len(repeated - list_excused(deployment, "ticked")) <= len(deployment.killed)
    dues = sorted(map(datetime.fromisoformat, ticks))
    # The last runs may have overtaken others that were still queued.
    steps = pairwise(dues[: -MAX_UNACKNOWLEDGED * len(HOSTS)])
    assert [(str(a), str(b)) for a, b in steps if (b - a).total_seconds() != 1] == []


def check_counter(deployment: Deployment) -> None:
    numbers = [record.value for record in deployment.read_journal("counted")]
    interruptions = [r for r in deployment.read_journal("interrupted") if r.name == "count"]
    assert len(numbers) == len(set(numbers))
    assert max(numbers) - len(numbers) <= len(deployment.killed) + len(interruptions)


def check_capacities(holds: list[Record]) -> None:
    changes = [(hold.value[0], hold.name, hold.value[2]) for hold in holds]
    changes += [(hold.value[1], hold.name, -hold.value[2]) for hold in holds]
    used: Counter[str] = Counter()
    for time, name, change in sorted(changes):
        used[name] += change
        assert used[name] <= CAPACITIES.get(name, 1), (name, time)


def check_rate(calls: list[Record]) -> None:
    """A call was allowed at some time between its start and its end."""
    for start, _ in (call.value for call in calls):
        inside = [call for call in calls if start <= call.value[0] and call.value[1] < start + 0.99]
        assert len(inside) <= CALLS_PER_SECOND, inside


@pytest.mark.timeout(20 * HANG_SECONDS)
def test_rolling_deployment_and_rollback_lose_and_repeat_nothing(
    releases: tuple[InstalledRelease, InstalledRelease], deployment: Deployment, seed: int
) -> None:
    (old, new), rng = releases, random.Random(seed)
    for host in HOSTS:
        deployment.start(host, old)
    deployment.wait_for_work()
    members = deployment.count_members(old)
    roll_out(deployment, new, rng)
    with deployment.uninstalled(old):
        wait_for(lambda: deployment.count_members(new) == members, "members of the new release")
        deployment.wait_for_work()
    roll_out(deployment, old, rng)
    # A shared member outlives the rollback, and the old release must open what it leaves.
    deployment.stop(*HOSTS)
    wait_for(lambda: not deployment.count_members(new), "the members to stop")
    for host in HOSTS:
        deployment.start(host, old)
    deployment.wait_for_work()
    assert deployment.count_members(old) == members

    deployment.stop_producing()
    wait_for(lambda: not list_missing_runs(deployment), "all accepted jobs and tasks")
    results = {sent.value[0]: sent.value[2] for sent in deployment.read_journal("sent")}
    for release in releases:
        assert deployment.fetch_results(release, list(results)) == results
    deployment.stop(*HOSTS)

    print(f"\n{dict(Counter(record.kind for record in deployment.read_journal()))}")
    assert deployment.read_journal("failed") == []
    check_repetitions(deployment)
    check_beat(deployment)
    check_counter(deployment)
    check_capacities(deployment.read_journal("held"))
    check_rate(deployment.read_journal("allowed"))
