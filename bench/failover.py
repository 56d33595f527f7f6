"""``python -m bench --cluster``: how long three members accept no writes after the leader dies."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from bench.cluster import Cluster
from bench.loadgen.grpc_client import PUT, GrpcClient, RpcCall
from bench.loadgen.request_templates import VALUE
from bench.loadgen.socket_loop import EpollLoop, LoadError
from bench.round_metrics import RoundMetrics
from bench.server_process import ServerExecutable, ServerUnderTest
from bench.stats import percentile
from bench.workloads import (
    BenchmarkSettings,
    Workload,
)
from kvorum._wire.pb import etcdserverpb as pb

MIN_FAILOVERS: Final = 6
"""The minimum number of failovers across all rounds."""

PUT_INTERVAL_SECONDS: Final = 0.01
"""The interval between put attempts while there is no leader."""

FAILOVER_TIMEOUT_SECONDS: Final = 60.0


class FailoverWorkload:
    """Measures the time from killing the leader to the first successful put on another member."""

    name = "cluster-failover"
    title = "kill -9 of the leader until the first put through another member"

    def prepare(self, server: ServerUnderTest) -> None:
        """No setup is needed."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        assert isinstance(server, Cluster)
        durations = []
        for _ in range(-(-MIN_FAILOVERS // settings.rounds)):
            server.wait_until_stable()
            durations.append(_measure_failover(server) * 1e3)
        return {"failover_ms": percentile(sorted(durations), 50), "failover_max_ms": max(durations)}


def _measure_failover(cluster: Cluster) -> float:
    """Kill the leader and return the failover time in seconds. Restart the member afterward."""
    victim = cluster.leader
    loop = EpollLoop()
    clients = [GrpcClient(follower.port) for follower in cluster.followers]
    try:
        loop.add([client.channel for client in clients])
        started_at = time.perf_counter()
        victim.kill()
        elapsed = _put_until_success(loop, clients) - started_at
    finally:
        loop.close()
    victim.start()
    return elapsed


def _put_until_success(loop: EpollLoop, clients: list[GrpcClient]) -> float:
    """Send a new put every few milliseconds, and return the time of the first success. A single put
    would not be enough, because it could be forwarded to the dead leader and lost."""
    by_channel = {client.channel: client for client in clients}
    calls: list[RpcCall] = []
    due = time.perf_counter()
    deadline = due + FAILOVER_TIMEOUT_SECONDS
    while due < deadline:
        for client in clients:
            calls.append(client.start_call(PUT, pb.PutRequest(key=b"failover", value=VALUE)))
            loop.flush_channel(client.channel)
        due += PUT_INTERVAL_SECONDS
        while loop.wait_readable(due - time.perf_counter()):
            for channel, done in loop.poll(0):
                by_channel[channel].complete_calls(done)
                loop.flush_channel(channel)
            end_times = [c.ended_at for c in calls if c.ended_at is not None and c.failure is None]
            if end_times:
                return min(end_times)
    raise LoadError(
        f"no put succeeded within {FAILOVER_TIMEOUT_SECONDS:.0f} s of killing the leader"
    )


def create_cluster(program: ServerExecutable, root: Path, workload: Workload) -> ServerUnderTest:
    return Cluster(program, root)
