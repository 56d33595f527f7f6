"""Fixtures for testing the client's guarantees. They start clusters and continuously inject faults
into them."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from kvorum.testing import Cluster, Factory

Fault = Callable[[Cluster, random.Random], None]


@pytest.fixture(scope="session")
def duration_seconds(pytestconfig: pytest.Config) -> float:
    """How long each fault injection test runs. The default is a few seconds, and --fault-seconds
    can raise it to as much as two minutes."""
    return float(pytestconfig.getoption("fault_seconds"))


@pytest.fixture
def cluster(kvorum_factory: Factory) -> Iterator[Cluster]:
    with kvorum_factory.cluster() as started:
        yield started


def kill_random_member(cluster: Cluster, rng: random.Random) -> None:
    member = rng.choice(cluster.members)
    member.kill()
    member.restart()


def kill_leader(cluster: Cluster, rng: random.Random) -> None:
    member = cluster.leader()
    member.kill()
    cluster.leader()
    member.restart()


def pause_random_member(cluster: Cluster, rng: random.Random) -> None:
    member = rng.choice(cluster.members)
    member.pause()
    cluster.leader()
    member.resume()


def isolate_random_member(cluster: Cluster, rng: random.Random) -> None:
    member = rng.choice(cluster.members)
    member.isolate()
    cluster.leader()
    member.heal()


def compact_history(cluster: Cluster, rng: random.Random) -> None:
    rng.choice(cluster.members).compact()


FAULTS = (
    kill_random_member,
    kill_leader,
    pause_random_member,
    isolate_random_member,
    compact_history,
)


@contextmanager
def inject_faults(
    cluster: Cluster, seed: int, faults: tuple[Fault, ...] = FAULTS
) -> Iterator[list[str]]:
    """Inject faults during the ``with`` block, one at a time. Each fault either kills, pauses or
    isolates a member, or compacts the history.

    Yield a list that records the names of the injected faults.
    """
    stop_event = threading.Event()
    injected: list[str] = []
    failures: list[BaseException] = []

    def inject_until_stopped() -> None:
        rng = random.Random(seed)
        try:
            while not stop_event.is_set():
                fault = rng.choice(faults)
                injected.append(fault.__name__)
                fault(cluster, rng)
                stop_event.wait(rng.uniform(0, 0.5))
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=inject_until_stopped)
    thread.start()
    try:
        yield injected
    finally:
        stop_event.set()
        thread.join()
    assert not failures, (injected, failures)


@pytest.fixture
def faulty_cluster(cluster: Cluster, seed: int) -> Iterator[Cluster]:
    """A cluster with random faults injected until the test ends."""
    with inject_faults(cluster, seed) as injected:
        yield cluster
    print(f"seed {seed}: {' '.join(injected)}")
