"""Restart, kill and pause five instances of an ``embed.join`` application, and measure how long
writes stop. No other test may run at the same time, which ``make chaos`` ensures.

The comparison with PySyncObj requires you to install it into a directory on ``PYTHONPATH``.
Run with ``-s`` to see the measurements.
"""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import pytest

from fuzz.canary_client import read_cpu_wait_seconds
from harness.network_namespaces import NamespaceNetwork, get_netns_skip_reason
from harness.prerequisites import require_prerequisite, skip_unless
from harness.random_seeds import get_session_seed
from tests.e2e.up.writer_processes import (
    WriterAppProcess,
    count_violations,
    kill_all,
    longest_write_gap,
    read_ack_times,
    send_signal,
    start_all,
)


@pytest.fixture
def writers(library: str, tmp_path: Path) -> Iterator[list[WriterAppProcess]]:
    skip_unless(find_spec(library) is not None, f"{library} is not installed")
    require_prerequisite(not get_netns_skip_reason(), get_netns_skip_reason())
    with closing(NamespaceNetwork(5)) as network:
        addresses = [f"{host.peer_ip}:2379" for host in network.hosts]
        instances = [
            WriterAppProcess(
                tmp_path / host.peer_ip,
                library,
                host.namespace,
                instances=addresses,
                address=address,
                members=5,
            )
            for host, address in zip(network.hosts, addresses, strict=True)
        ]
        yield instances
        kill_all(instances)


def restart_all(writers: list[WriterAppProcess], _: random.Random) -> float:
    """Each instance needs over a second of CPU time to start. Real instances have their own
    machines, so the time for which all of these had to wait for a CPU does not count."""
    kill_all(writers)
    started_at = time.monotonic()
    start_all(writers)
    cpu_wait = min(read_cpu_wait_seconds(*writer.pids) for writer in writers)
    gap = longest_write_gap(writers, started_at)
    print(f"restart_all: {gap:.1f} s without writes, of which {cpu_wait:.1f} s do not count")
    return gap - cpu_wait


def rolling_restart(writers: list[WriterAppProcess], rng: random.Random) -> float:
    started_at = time.monotonic()
    for writer in rng.sample(writers, len(writers)):
        writer.stop()
        writer.start()
        writer.wait_for_line("ready")
    return longest_write_gap(writers, started_at)


def kill_two_instances(writers: list[WriterAppProcess], rng: random.Random) -> float:
    started_at, (first, second, *rest) = time.monotonic(), rng.sample(writers, len(writers))
    kill_all([first])
    second.stop(signal.SIGKILL)
    for writer in rest:
        writer.wait_for_write()
    start_all([first, second])
    return longest_write_gap(writers, started_at)


def pause_two_instances(writers: list[WriterAppProcess], rng: random.Random) -> float:
    started_at = time.monotonic()
    pids = [pid for writer in rng.sample(writers, 2) for pid in writer.pids]
    send_signal(pids, signal.SIGSTOP)
    time.sleep(rng.uniform(5.5, 6.5))  # longer than the maximum allowed write outage
    send_signal(pids, signal.SIGCONT)
    for writer in writers:
        writer.wait_for_write()
    return longest_write_gap(writers, started_at)


@pytest.mark.long
@pytest.mark.root
@pytest.mark.parametrize("library", ["kvorum", "pysyncobj"])
def test_five_instances_survive_random_faults(
    library: str, writers: list[WriterAppProcess]
) -> None:
    rng = random.Random(get_session_seed())
    events = (
        [restart_all] * 10
        + [rolling_restart] * 5
        + [kill_two_instances] * 5
        + [pause_two_instances] * 5
    )
    rng.shuffle(events)
    start_all(writers)
    gaps: dict[str, list[float]] = {}
    for event in events:
        gaps.setdefault(event.__name__, []).append(round(event(writers, rng), 1))
    counts = count_violations(writers)
    print(f"\n{library}: {len(read_ack_times(writers))} writes, {counts}")
    for name, seconds in sorted(gaps.items()):
        print(f"  seconds without writes, {name}: {sorted(seconds)}")
    if library == "kvorum":
        assert not any(counts.values())
        assert max(map(max, gaps.values())) <= 5
