"""Starts the members that the heavy clients use, and checks their terms and memory."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Final

from bench.process_usage import read_memory_usage
from harness.free_ports import free_port
from harness.grpc_client import STATUS
from harness.heavyload import run_relay
from harness.member_process import MemberProcess
from harness.process_cluster import call_member, sort_leader_first, start_members
from harness.server_binaries import is_kvorum_binary

MEMORY_LIMIT_MIB: Final = 256 + 200e6 / 2**20
"""The default memory budget plus 200 MB, as promised in docs/evaluate/limits.md."""
SAMPLE_SECONDS: Final = 0.05
CLIENT_TIMEOUT_SECONDS: Final = 500.0
"""Only stops a client that hangs, before pytest's own timeout does."""


@contextmanager
def start_distant_cluster(
    cluster: Sequence[MemberProcess], round_trip_ms: int
) -> Iterator[list[MemberProcess]]:
    """Start members that reach each other through delaying relays. Yield them, leader first."""
    relays = {member: free_port() for member in cluster}
    urls = {member: f"{member.peer_scheme}://127.0.0.1:{port}" for member, port in relays.items()}
    with ExitStack() as stack:
        for member, port in relays.items():
            stack.enter_context(run_relay(port, member.peer_port, round_trip_ms))
            member.initial_cluster = ",".join(f"{one.name}={url}" for one, url in urls.items())
            member.flags.append(f"--initial-advertise-peer-urls={urls[member]}")
        start_members(cluster)
        yield sort_leader_first(cluster)


@contextmanager
def assert_stable(*cluster: MemberProcess) -> Iterator[None]:
    """Check that the block causes no election, and that Kvorum stays within its memory limit."""
    terms = _get_terms(cluster)
    with sample_memory([member.process.pid for member in cluster if member.process]) as peak:
        yield
    assert _get_terms(cluster) == terms, "the load caused an election"
    if is_kvorum_binary(cluster[0].binary):
        assert peak.result() <= MEMORY_LIMIT_MIB, f"a member used {peak.result():.0f} MiB"


@contextmanager
def sample_memory(pids: Sequence[int]) -> Iterator[Future[float]]:
    """Measure and print the peak anonymous memory of the largest process tree, in MiB."""
    done = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        peak = pool.submit(_measure_peak_memory_mib, pids, done)
        try:
            yield peak
        finally:
            done.set()
            print(f"peak anonymous memory of a member: {peak.result():.0f} MiB")


def _get_terms(cluster: Sequence[MemberProcess]) -> list[int]:
    return [call_member(member, STATUS).raftTerm for member in cluster]


def _measure_peak_memory_mib(pids: Sequence[int], done: threading.Event) -> float:
    peak = 0.0
    while True:
        peak = max(peak, *(read_memory_usage(pid).anonymous for pid in pids))
        if done.wait(SAMPLE_SECONDS):
            return peak
