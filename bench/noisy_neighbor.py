"""Measure the put and get latency of well-behaved clients while another client repeats an
attack."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench import abusive_workloads
from bench.abusive_workloads import PUTS_PER_TXN, Attack, NoisyNeighborClient, NoisyNeighborDataset
from bench.loadgen.grpc_client import PUT, RANGE, GrpcClient, RpcCall
from bench.loadgen.http2_connection import StreamFailure
from bench.loadgen.load_generators import gc_disabled
from bench.loadgen.request_templates import VALUE
from bench.loadgen.socket_loop import EpollLoop, LoadError, ResponseWatchdog
from bench.process_usage import get_process_cpu_seconds
from bench.round_metrics import CpuMeter, RoundMetrics, compute_latency_percentiles
from bench.runner import ProgressLogger, ServerFactory, WorkloadResult
from bench.server_process import (
    MemberProcess,
    ReadinessProbe,
    ServerExecutable,
    ServerUnderTest,
    probe_with_get,
)
from bench.workloads import BenchmarkSettings, Workload, run_with_client
from kvorum.pb import etcdserverpb as pb

DEFAULT_KEY_COUNT: Final = 200_000
CLIENT_COUNT: Final = 4
THINK_TIME_SECONDS: Final = 0.005
"""The delay between a response and the client's next request. A server stall affects only one
request per client, so without this delay, thousands of fast requests would hide the stall in the
percentiles."""

POLL_INTERVAL_SECONDS: Final = 0.01
MAX_OVERTIME_SECONDS: Final = 6.0
"""How long a measurement may be extended to let the neighbor finish its first round."""

IDLE_CPU_THRESHOLD: Final = 0.1
"""A server that uses less than this fraction of a core is considered idle."""

IDLE_TIMEOUT_SECONDS: Final = 20.0

P99_LIMIT_MS: Final = 50.0
MAX_LATENCY_MS: Final = 250.0
"""Kvorum must keep the latency of well-behaved clients within these limits, regardless of the
attack."""

_clock = time.perf_counter


class WellBehavedClients:
    """Clients that alternate between putting a key and getting it, one request at a time."""

    def __init__(self, port: int, prefix: bytes) -> None:
        self.puts: list[RpcCall] = []
        self.gets: list[RpcCall] = []
        self._prefix = prefix
        self._put_count = 0
        self._loop = EpollLoop()
        clients = [GrpcClient(port) for _ in range(CLIENT_COUNT)]
        self._clients = {client.channel: client for client in clients}
        self._loop.add(self._clients)
        self._idle = deque((0.0, client) for client in clients)
        self._in_flight: dict[GrpcClient, RpcCall] = {}
        self._written: dict[GrpcClient, bytes] = {}

    def close(self) -> None:
        self._loop.close()

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Send requests until ``is_done`` returns true."""
        watchdog = ResponseWatchdog()
        while not is_done():
            while self._idle and self._idle[0][0] <= _clock():
                client = self._idle.popleft()[1]
                self._in_flight[client] = self._start_next_call(client)
                self._loop.flush_channel(client.channel)
            self._receive_responses(watchdog)

    def run_for(self, seconds: float) -> None:
        deadline = _clock() + seconds
        self.run_until(lambda: _clock() >= deadline)

    def drain(self) -> None:
        """Wait for the outstanding requests."""
        watchdog = ResponseWatchdog()
        while self._in_flight:
            self._receive_responses(watchdog)

    def _start_next_call(self, client: GrpcClient) -> RpcCall:
        key = self._written.pop(client, None)
        if key is not None:
            self.gets.append(client.start_call(RANGE, pb.RangeRequest(key=key)))
            return self.gets[-1]
        self._put_count += 1
        key = self._written[client] = self._prefix + b"%012d" % self._put_count
        self.puts.append(client.start_call(PUT, pb.PutRequest(key=key, value=VALUE)))
        return self.puts[-1]

    def _receive_responses(self, watchdog: ResponseWatchdog) -> None:
        due = self._idle[0][0] - _clock() if self._idle else POLL_INTERVAL_SECONDS
        if not self._loop.wait_readable(min(due, POLL_INTERVAL_SECONDS)):
            watchdog.raise_if_expired(lambda: f"{len(self._in_flight)} clients are waiting")
            return
        watchdog.reset()
        for channel, done in self._loop.poll(0):
            client = self._clients[channel]
            client.complete_calls(done)
            call = self._in_flight.get(client)
            if call is not None and call.ended_at is not None:
                del self._in_flight[client]
                self._idle.append((call.ended_at + THINK_TIME_SECONDS, client))
            if channel.connection.out:
                self._loop.flush_channel(channel)

    def reset_measurements(self) -> None:
        """Discard the calls recorded so far."""
        self.puts.clear()
        self.gets.clear()

    def verify_puts(self, client: GrpcClient) -> None:
        """Check that every successful put created its key and was visible to the following get."""
        failed = len(self.list_failures())
        count = client.count_keys(self._prefix)
        if not self._put_count - failed <= count <= self._put_count:
            raise LoadError(
                f"{failed} of {self._put_count} puts failed, but there are {count} keys"
            )
        successful = [call for call in self.gets if call.failure is None]
        unseen = sum(not call.parse_response(pb.RangeResponse).kvs for call in successful)
        if unseen > failed:
            raise LoadError(f"{unseen} gets did not find the key that was just written")

    def list_failures(self) -> list[StreamFailure]:
        return [call.failure for call in (*self.puts, *self.gets) if call.failure is not None]

    def compute_metrics(self) -> RoundMetrics:
        puts, gets = (_get_call_latencies(calls) for calls in (self.puts, self.gets))
        return {
            **compute_latency_percentiles(puts),
            "max_ms": max(*puts, *gets) * 1e3,  # a stall might affect only the gets
            **compute_latency_percentiles(gets, "read_"),
            "failed": float(len(self.list_failures())),
        }


def _get_call_latencies(calls: Sequence[RpcCall]) -> list[float]:
    """Return the latencies in seconds, including those of failed calls."""
    return [call.ended_at - call.started_at for call in calls if call.ended_at is not None]


@dataclass(frozen=True, slots=True)
class NoisyNeighborWorkload:
    """Measures well-behaved clients during one kind of attack."""

    name: str
    title: str
    attack: Attack
    dataset: NoisyNeighborDataset
    log: ProgressLogger

    def prepare(self, server: ServerUnderTest) -> None:
        self.dataset.populate(server)

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        prefix = b"%s/%d/" % (self.name.encode(), round_number)
        with (
            closing(NoisyNeighborClient(server.port, self.attack, self.dataset)) as neighbor,
            closing(WellBehavedClients(server.port, prefix)) as clients,
            gc_disabled(),
        ):
            clients.run_for(settings.warm_up)
            clients.reset_measurements()
            busy = self._run_under_attack(server, clients, neighbor, settings.seconds)
            clients.drain()
            neighbor.stop()
        run_with_client(server, clients.verify_puts)
        self._log_failures(server, clients, neighbor)
        _wait_until_idle(server)
        return {
            **clients.compute_metrics(),
            "attacks": float(neighbor.completed),
            "attacks_refused": float(neighbor.rejected),
            **busy,
        }

    def _run_under_attack(
        self,
        member: ServerUnderTest,
        clients: WellBehavedClients,
        neighbor: NoisyNeighborClient,
        seconds: float,
    ) -> RoundMetrics:
        """Run the clients and the attack together. Return the CPU usage of the neighbor and of
        unrelated processes."""
        meter = CpuMeter(member)
        meter()
        started_at, before = _clock(), neighbor.cpu_seconds()
        neighbor.start_attack()
        clients.run_until(lambda: _can_stop_measuring(neighbor, _clock() - started_at - seconds))
        used = (neighbor.cpu_seconds() - before) / (_clock() - started_at)
        meter()
        others = meter.compute_cpu_metrics(len(clients.puts))["others_busy"] - used
        return {"neighbor_busy": used, "others_busy": max(0.0, others)}

    def _log_failures(
        self, member: ServerUnderTest, clients: WellBehavedClients, neighbor: NoisyNeighborClient
    ) -> None:
        """Log why requests failed or were rejected."""
        label = f"{self.name}: {member.program.label}"
        failures = clients.list_failures()
        if failures:
            self.log(f"{label}: {len(failures)} requests failed, first: {failures[0].message}")
        if neighbor.rejected:
            self.log(f"{label}: the attack was rejected: {neighbor.last_error}")


def _can_stop_measuring(neighbor: NoisyNeighborClient, overtime: float) -> bool:
    """Return whether the measurement can end. It is extended by up to `MAX_OVERTIME_SECONDS` if the
    neighbor has not finished its first round."""
    return overtime >= (0 if neighbor.poll_finished_rounds() else MAX_OVERTIME_SECONDS)


def _wait_until_idle(member: ServerUnderTest) -> None:
    """Wait until the server is idle, so that leftover work does not affect the next measurement.
    This ignores the sidecar."""
    deadline = _clock() + IDLE_TIMEOUT_SECONDS
    sampled_at, used = _clock(), sum(map(get_process_cpu_seconds, member.pids))
    while _clock() < deadline:
        time.sleep(0.2)
        before = sampled_at, used
        sampled_at, used = _clock(), sum(map(get_process_cpu_seconds, member.pids))
        if used - before[1] < IDLE_CPU_THRESHOLD * (sampled_at - before[0]):
            return


def list_neighbor_workloads(keys: int, log: ProgressLogger) -> list[Workload]:
    """Return the workloads for ``--neighbor``. The first one has no attack and serves as the
    baseline."""
    dataset = NoisyNeighborDataset(max(PUTS_PER_TXN, keys // PUTS_PER_TXN * PUTS_PER_TXN))
    ranges = (
        f"{abusive_workloads.CONCURRENT_RANGES} ranges at once,"
        f" sorting {dataset.sorted_key_count:,} keys"
    )
    txn = f"a transaction that sorts {dataset.keys:,} keys {abusive_workloads.SORTS_PER_TXN} times"
    cases: tuple[tuple[str, str, Attack], ...] = (
        ("quiet", "no attack", abusive_workloads.stay_idle),
        ("ranges", ranges, abusive_workloads.send_sorted_ranges),
        (
            "watches",
            f"{dataset.watch_count:,} watches on one stream",
            abusive_workloads.create_many_watches,
        ),
        ("txn", txn, abusive_workloads.send_sorted_txn),
        (
            "large",
            f"a range of {dataset.large_value_count} values of 1 MB",
            abusive_workloads.read_large_values,
        ),
        ("leases", f"a list of {dataset.lease_count:,} leases", abusive_workloads.list_leases),
        (
            "lease-keys",
            f"a lease's {dataset.leased_key_count:,} keys",
            abusive_workloads.list_lease_keys,
        ),
        (
            "count",
            f"a count of {dataset.keys:,} keys, old revision",
            abusive_workloads.count_at_old_revision,
        ),
        (
            "history",
            f"a watch that begins {dataset.keys:,} events ago",
            abusive_workloads.watch_full_history,
        ),
        (
            "snapshots",
            f"{abusive_workloads.CONCURRENT_SNAPSHOTS} unread snapshot streams",
            abusive_workloads.stall_snapshot_streams,
        ),
        (
            "delete",
            f"{dataset.rewritten_key_count:,} keys deleted and put again",
            abusive_workloads.delete_and_rewrite_keys,
        ),
    )
    return [
        NoisyNeighborWorkload(f"neighbor-{name}", title, attack, dataset, log)
        for name, title, attack in cases
    ]


class ReusableMember(MemberProcess):
    """A member that stays up, with its data, from one workload to the next."""

    def start(self, probe: ReadinessProbe = probe_with_get) -> float:
        if not self.is_running():
            return super().start(probe)
        self.reset_peak_memory()
        return 0.0

    def stop_and_delete(self) -> None:
        """Do nothing. `reusable_member_factory` deletes the member at the end."""


@contextmanager
def reusable_member_factory() -> Iterator[ServerFactory]:
    """Yield a factory that reuses one member per server program for all workloads."""
    members: dict[str, ReusableMember] = {}

    def get_or_create_member(
        program: ServerExecutable, root: Path, workload: Workload
    ) -> ServerUnderTest:
        if program.label not in members:
            members[program.label] = ReusableMember(program, root)
        return members[program.label]

    try:
        yield get_or_create_member
    finally:
        for member in members.values():
            MemberProcess.stop_and_delete(member)


def format_latency_table(results: Sequence[WorkloadResult], labels: Sequence[str]) -> str:
    """Format a table that shows the latencies under each attack and whether the second server
    (normally Kvorum) stayed within the limits."""
    width = max(len(result.title) for result in results)
    lines = [
        f"ms: p50 and p99 of puts, overall max; {labels[1]} targets a p99 of {P99_LIMIT_MS:.0f} "
        f"and a max of {MAX_LATENCY_MS:.0f}",
        "  ".join([" " * width, *(label.rjust(24) for label in labels)]),
    ]
    for result in results:
        cells = [_format_latency_cells(result, label) for label in labels]
        lines.append(
            "  ".join([result.title.ljust(width), *cells, check_latency_limits(result, labels[1])])
        )
    return "\n".join(lines)


def _format_latency_cells(result: WorkloadResult, label: str) -> str:
    summary = result.summarize_metrics(label)
    if not summary:
        return "FAILED".rjust(24)
    values = (summary["p50_ms"].median, summary["p99_ms"].median, summary["max_ms"].high)
    return "".join(f"{value:8,.1f}" for value in values)


def check_latency_limits(result: WorkloadResult, label: str) -> str:
    """Check the p99 latency and the maximum latency against their limits. The p99 value is the
    median across rounds, and the maximum is the highest latency in any round."""
    summary = result.summarize_metrics(label)
    if not summary or label in result.errors:
        return "FAILED"
    passed = summary["p99_ms"].median <= P99_LIMIT_MS and summary["max_ms"].high <= MAX_LATENCY_MS
    return "ok" if passed else "TOO SLOW"
