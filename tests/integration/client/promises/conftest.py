"""A cluster that something happens to all the time."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from kvorum.testing import Cluster, Factory

Story = Callable[[Cluster, random.Random], None]


@pytest.fixture(scope="session")
def seconds(pytestconfig: pytest.Config) -> float:
    """How long a story takes: a few seconds, or up to two minutes with --promise-seconds."""
    return float(pytestconfig.getoption("promise_seconds"))


@pytest.fixture
def cluster(kvorum_factory: Factory) -> Iterator[Cluster]:
    with kvorum_factory.cluster() as made:
        yield made


def kill(cluster: Cluster, rng: random.Random) -> None:
    member = rng.choice(cluster.members)
    member.kill()
    member.restart()


def kill_the_leader(cluster: Cluster, rng: random.Random) -> None:
    member = cluster.leader()
    member.kill()
    cluster.leader()
    member.restart()


def pause(cluster: Cluster, rng: random.Random) -> None:
    member = rng.choice(cluster.members)
    member.pause()
    cluster.leader()
    member.resume()


def cut_off(cluster: Cluster, rng: random.Random) -> None:
    member = rng.choice(cluster.members)
    member.isolate()
    cluster.leader()
    member.heal()


def compact(cluster: Cluster, rng: random.Random) -> None:
    rng.choice(cluster.members).compact()


TROUBLES = (kill, kill_the_leader, pause, cut_off, compact)


@contextmanager
def trouble(
    cluster: Cluster, seed: int, kinds: tuple[Story, ...] = TROUBLES
) -> Iterator[list[str]]:
    """While the body runs, one member after the other is killed, paused, cut off or compacted. The
    list says what happened."""
    over = threading.Event()
    happened: list[str] = []
    failures: list[BaseException] = []

    def go_on() -> None:
        rng = random.Random(seed)
        try:
            while not over.is_set():
                story = rng.choice(kinds)
                happened.append(story.__name__)
                story(cluster, rng)
                over.wait(rng.uniform(0, 0.5))
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=go_on)
    thread.start()
    try:
        yield happened
    finally:
        over.set()
        thread.join()
    assert not failures, (happened, failures)


@pytest.fixture
def troubled(cluster: Cluster, seed: int) -> Iterator[Cluster]:
    """A cluster in trouble, until the test is over."""
    with trouble(cluster, seed) as happened:
        yield cluster
    print(f"seed {seed}: {' '.join(happened)}")
