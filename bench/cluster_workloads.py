"""Workloads for three-member clusters: throughput, failover and catch-up."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from bench.cluster import Cluster, get_member_status
from bench.loadgen import request_templates
from bench.loadgen.grpc_client import PUT, GrpcClient, RpcCall
from bench.loadgen.load_generators import (
    LoadConnectionGroup,
    OpenLoopGenerator,
    RequestTimings,
    gc_disabled,
)
from bench.loadgen.request_templates import VALUE
from bench.loadgen.socket_loop import EpollLoop, LoadError
from bench.round_metrics import RoundMetrics
from bench.server_process import MemberProcess, ServerExecutable, ServerUnderTest
from bench.stats import percentile
from bench.workloads import (
    BenchmarkSettings,
    UnaryWorkload,
    Workload,
    count_overload_rejections,
    put_single_key,
    run_with_client,
    select_all_ports,
    select_follower_port,
    select_leader_port,
    send_requests,
    verify_puts,
)
from kvorum.pb import etcdserverpb as pb

MIN_FAILOVERS: Final = 6
"""The minimum number of failovers across all rounds."""

PUT_INTERVAL_SECONDS: Final = 0.01
"""The interval between put attempts while there is no leader."""

FAILOVER_TIMEOUT_SECONDS: Final = 60.0
MISSED_PUTS: Final = 100_000
DEFAULT_PUT_RATE: Final = 1_000
"""The number of puts per second to send to the leader while a member catches up. This is well below
either server's capacity."""

BASELINE_SECONDS: Final = 5.0
MIN_WINDOW_SECONDS: Final = 1.0
"""Latency is measured for at least this long, even if the member catches up sooner."""

CATCH_UP_TIMEOUT_SECONDS: Final = 600.0
POLL_INTERVAL_SECONDS: Final = 0.05
"""How often to poll the lagging member's revision and the leader's memory usage."""

BIG_VALUE_BYTES: Final = 5_000
BIG_VALUES_PER_TXN: Final = 3
"""The number of big values per transaction, chosen so that the request just fits in one frame."""

KEEP_LOG_FLAG: Final = "--snapshot-count=1000000"
"""Overrides the value in `COMMON_FLAGS`, because the last occurrence of a flag wins."""

KEEP_MEMORY_LOG_FLAG: Final = "--snapshot-catchup-entries=1000000"
"""Makes etcd keep enough log entries in memory for a follower to catch up without a snapshot. Since
3.6, etcd also compacts its in-memory log between snapshots. Earlier releases neither support nor
need this flag."""

PORT_SELECTORS: Final = {
    "leader": select_leader_port,
    "follower": select_follower_port,
    "spread": select_all_ports,
}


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


@dataclass(frozen=True, slots=True)
class LaggingMember:
    """A member that needs to catch up. ``start`` launches the member. If the member was added just
    for this measurement, ``clean_up`` removes it from the cluster."""

    member: MemberProcess
    start: Callable[[], object]
    clean_up: Callable[[], None]


@contextmanager
def fast_thread_switching() -> Iterator[None]:
    """Shorten the interpreter's switch interval, so that threads do not wait long for the GIL."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(0.0002)
    try:
        yield
    finally:
        sys.setswitchinterval(before)


class MemberLagScenario(Protocol):
    """A way to make a member lag behind the leader."""

    def prepare(self, cluster: Cluster) -> None: ...
    def create_lagging_member(self, cluster: Cluster, number: int) -> LaggingMember: ...


class NewLearnerScenario:
    """A scenario in which an empty learner joins a cluster. ``megabytes`` is the amount of data in
    the cluster."""

    def __init__(self, megabytes: int) -> None:
        self._puts = megabytes * 10**6 // BIG_VALUE_BYTES

    def prepare(self, cluster: Cluster) -> None:
        value = VALUE * (BIG_VALUE_BYTES // len(VALUE) + 1)
        source = request_templates.BulkPutSource(
            b"learner/", value[:BIG_VALUE_BYTES], BIG_VALUES_PER_TXN
        )
        send_requests(cluster, source, self._puts // BIG_VALUES_PER_TXN, connections=4, depth=4)

    def create_lagging_member(self, cluster: Cluster, number: int) -> LaggingMember:
        learner_id, learner = cluster.add_learner()

        def clean_up() -> None:
            cluster.remove_member(learner_id)
            learner.stop_and_delete()

        return LaggingMember(learner, learner.spawn, clean_up)


class FollowerOutageScenario:
    """A follower is down while the cluster handles ``puts`` put requests.

    Each round uses a fresh cluster, for two reasons. First, a member replays its whole log at
    startup. Second, a leader keeps its log for 30 seconds after sending a snapshot, so the next
    round would not trigger another snapshot.
    """

    def __init__(self, puts: int) -> None:
        self._puts = puts

    def prepare(self, cluster: Cluster) -> None:
        """No setup is needed."""

    def create_lagging_member(self, cluster: Cluster, number: int) -> LaggingMember:
        cluster.wipe_and_restart()
        follower = cluster.followers[0]
        follower.stop()
        send_requests(
            cluster, request_templates.make_put_source(b"missed/%d/" % number), self._puts
        )
        return LaggingMember(follower, follower.spawn, lambda: None)


@dataclass(frozen=True, slots=True)
class CatchUpWorkload:
    """Starts a lagging member while the leader receives puts at a fixed rate."""

    name: str
    title: str
    scenario: MemberLagScenario
    put_rate: int = DEFAULT_PUT_RATE
    keep_log: bool = False

    def prepare(self, server: ServerUnderTest) -> None:
        assert isinstance(server, Cluster)
        server.wait_until_stable()
        self.scenario.prepare(server)

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        assert isinstance(server, Cluster)
        lagging = self.scenario.create_lagging_member(server, round_number)
        prefix = b"%s/%d/" % (self.name.encode(), round_number)
        loop = EpollLoop()
        try:
            load = LoadConnectionGroup(
                loop,
                server.ports[:1],
                10,
                request_templates.make_put_source(prefix),
                settings.indexed,
            )
            monitor = _CatchUpMonitor(server.leader, lagging.member)
            timings = monitor.run(load, self.put_rate, lagging.start)
        finally:
            loop.close()
        rejected = count_overload_rejections(load.failures)
        run_with_client(server, lambda client: verify_puts(client, prefix, load.ok_count))
        lagging.clean_up()
        return {**monitor.compute_metrics(timings), "refused": float(rejected)}


class _CatchUpMonitor:
    """Monitors the lagging member's progress and the leader's memory usage while the cluster is
    under load.

    Polling runs in a separate thread, because a member is slow to respond during startup, and
    waiting for it would stall the load generator.
    """

    def __init__(self, leader: MemberProcess, lagging: MemberProcess) -> None:
        self._leader = leader
        self._lagging = lagging
        self._target_revision = 0
        self._started_at = self._ended_at = 0.0
        self._initial_memory = leader.read_memory_usage()
        self._peak_anonymous = 0.0
        self._error: Exception | None = None
        self._stopped = threading.Event()

    def run(
        self, load: LoadConnectionGroup, rate: int, start: Callable[[], object]
    ) -> RequestTimings:
        """Generate load before, during and after the catch-up."""
        poller = threading.Thread(target=self._poll_members)
        load.strict = False
        with gc_disabled(), fast_thread_switching():
            poller.start()
            try:
                return self._generate_load(OpenLoopGenerator(load, rate), start)
            finally:
                self._stopped.set()
                poller.join()

    def _generate_load(
        self, generator: OpenLoopGenerator, start: Callable[[], object]
    ) -> RequestTimings:
        generator.start()
        generator.run_for(BASELINE_SECONDS)
        self._leader.reset_peak_memory()
        self._initial_memory = self._leader.read_memory_usage()
        self._peak_anonymous = self._initial_memory.anonymous
        self._target_revision = get_member_status(self._leader).header.revision
        self._started_at = time.perf_counter()
        start()
        generator.run_until(self._has_caught_up)
        generator.run_for(MIN_WINDOW_SECONDS)
        return generator.drain()

    def _has_caught_up(self) -> bool:
        if self._error is not None:
            raise self._error
        if time.perf_counter() - self._started_at > CATCH_UP_TIMEOUT_SECONDS:
            raise LoadError(f"the member did not catch up within {CATCH_UP_TIMEOUT_SECONDS:.0f} s")
        return bool(self._ended_at)

    def _poll_members(self) -> None:
        """Poll the leader's memory usage and the lagging member's revision until the monitor is
        stopped."""
        try:
            while not self._stopped.wait(POLL_INTERVAL_SECONDS):
                self._peak_anonymous = max(
                    self._peak_anonymous, self._leader.read_memory_usage().anonymous
                )
                # Until the lagging member starts, poll the leader instead, so that the polling
                # overhead is the same before and during the catch-up.
                has_started = self._started_at > 0.0  # may change during the status request
                revision = get_member_status(
                    self._lagging if has_started else self._leader
                ).header.revision
                if has_started and not self._ended_at and revision >= self._target_revision:
                    self._ended_at = time.perf_counter()
        except (LoadError, OSError) as error:
            self._error = error

    def compute_metrics(self, timings: RequestTimings) -> RoundMetrics:
        """Compare the latencies and the leader's memory usage before and during the catch-up."""
        window_end = max(self._ended_at, self._started_at + MIN_WINDOW_SECONDS)
        rows = list(zip(timings.start_times, timings.latencies, strict=True))
        before = [
            latency for started_at, latency in rows if started_at + latency <= self._started_at
        ]
        during = [
            latency
            for started_at, latency in rows
            if started_at < window_end and started_at + latency > self._started_at
        ]
        idle, busy = (percentile(sorted(part), 99) * 1e3 for part in (before, during))
        return {
            "seconds": self._ended_at - self._started_at,
            "before_p99_ms": idle,
            "during_p99_ms": busy,
            "p99_times": busy / idle,
            "stall_ms": max(during) * 1e3,
            "growth_mib": self._leader.read_memory_usage().peak - self._initial_memory.resident,
            "growth_anonymous_mib": self._peak_anonymous - self._initial_memory.anonymous,
        }


def _make_put_workload(connections: int, depth: int, target: str) -> UnaryWorkload:
    return UnaryWorkload(
        f"cluster-put-{connections}x{depth}{_format_name_suffix(target)}",
        f"three members: put 256 B, {connections} connections x {depth}, {target}",
        connections,
        depth,
        request_templates.make_put_source,
        verify=verify_puts,
        select_ports=PORT_SELECTORS[target],
    )


def _format_name_suffix(target: str) -> str:
    return "" if target == "leader" else f"-{target}"


def _make_get_workload(target: str) -> UnaryWorkload:
    return UnaryWorkload(
        f"cluster-get{_format_name_suffix(target)}",
        f"three members: linearizable get of one key, 10 x 10, {target}",
        10,
        10,
        lambda prefix: request_templates.make_single_key_get_source(
            b"one", len(VALUE), serializable=False
        ),
        fill=put_single_key,
        select_ports=PORT_SELECTORS[target],
    )


def list_cluster_workloads(megabytes: int, put_rate: int = DEFAULT_PUT_RATE) -> list[Workload]:
    """Return the workloads for ``--cluster``. ``megabytes`` is the amount of data that a learner
    must copy, and ``put_rate`` is the number of puts per second during a catch-up."""
    return [
        *(_make_put_workload(1, 1, target) for target in ("leader", "follower")),
        *(
            _make_put_workload(connections, 10, target)
            for connections in (10, 100)
            for target in ("leader", "spread")
        ),
        *(_make_get_workload(target) for target in ("spread", "leader")),
        FailoverWorkload(),
        CatchUpWorkload(
            "cluster-missed",
            f"a follower restarted after {MISSED_PUTS:,} missed entries, {put_rate:,} puts/s",
            FollowerOutageScenario(MISSED_PUTS),
            put_rate,
            keep_log=True,
        ),
        CatchUpWorkload(
            "cluster-compacted",
            f"a follower restarted after log compaction, {put_rate:,} puts/s",
            FollowerOutageScenario(MISSED_PUTS),
            put_rate,
        ),
        CatchUpWorkload(
            "cluster-learner",
            f"a learner copies {megabytes:,} MB, {put_rate:,} puts/s",
            NewLearnerScenario(megabytes),
            put_rate,
        ),
    ]


def create_cluster(program: ServerExecutable, root: Path, workload: Workload) -> ServerUnderTest:
    """Create a cluster with the flags that the workload needs."""
    if not getattr(workload, "keep_log", False):
        return Cluster(program, root)
    before_3_6 = program.get_major_minor() < (3, 6)
    return Cluster(
        program, root, (KEEP_LOG_FLAG,) if before_3_6 else (KEEP_LOG_FLAG, KEEP_MEMORY_LOG_FLAG)
    )
