"""Benchmark a large store: fill rate, memory, restarts, compaction and defragmentation."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from google.protobuf.message import Message

from bench.loadgen import grpc_client as api
from bench.loadgen import request_templates
from bench.loadgen.grpc_client import GrpcClient, RpcCall
from bench.loadgen.load_generators import (
    ClosedLoopGenerator,
    LoadConnectionGroup,
    OpenLoopGenerator,
    RequestTimings,
    gc_disabled,
)
from bench.loadgen.request_templates import (
    BULK_PUTS_PER_TXN,
    VALUE,
    MixedReadWriteSource,
    RequestSource,
)
from bench.loadgen.socket_loop import EpollLoop, LoadError
from bench.round_metrics import RoundMetrics
from bench.runner import EXPECTED_ERRORS, ProgressLogger, WorkloadResult, get_server_order
from bench.server_process import MemberProcess, ServerExecutable
from bench.stats import percentile
from bench.workloads import BenchmarkSettings, count_overload_rejections
from kvorum.pb import etcdserverpb as pb

KEY_PREFIX: Final = b"million/"
REQUEST_RATE: Final = 1_000
"""The number of requests per second to send during a maintenance call. This is well below either
server's capacity."""

BASELINE_SECONDS: Final = 2.0
"""How long the server is left idle before its memory usage is read. This is also how long the load
runs before a maintenance call starts."""

MIN_WINDOW_SECONDS: Final = 1.0
"""Latency is measured for at least this long, even if the maintenance call finishes sooner."""

MAINTENANCE_TIMEOUT_SECONDS: Final = 600.0
START_TIMEOUT_SECONDS: Final = 900.0
"""The timeout is long because a server that reads all keys at startup needs several minutes if
there are tens of millions of them."""
FILL_CONNECTIONS: Final = 4
FILL_DEPTH: Final = 4
MAX_FILL_SECONDS: Final = 600.0
"""The time limit for filling the store. If it is reached, the remaining steps use the keys written
so far."""
MAX_KEYS_FOR_MAINTENANCE: Final = 2_000_000
"""If the store has more keys than this, the benchmark skips overwriting, compaction and
defragmentation, because they would take hours."""
PUTS_AFTER_FILL: Final = 20_000
"""The number of individual puts to send after the store has been filled. Both servers keep several
thousand recent log entries in memory, and a bulk transaction's entry is 50 times as large as a
put's. These puts push the large entries out of memory."""
QUOTA_BYTES_PER_KEY: Final = 1024
"""The backend quota to allow for each key."""

STEP_TITLES: Final = {
    "fill": f"filling with 256 B values, {MAX_FILL_SECONDS / 60:.0f} minutes at most",
    "memory": "idle after filling",
    "restart": "restart after SIGTERM",
    "cold": "restart with an empty page cache",
    "crash": "restart after kill -9",
    "compaction": f"compaction, with {REQUEST_RATE:,} puts/s",
    "defragmentation": f"defragmentation, with {REQUEST_RATE:,} puts and gets/s",
}


class LargeStoreBenchmark:
    """Runs the benchmark steps against one member, in the order listed in `STEP_TITLES`."""

    def __init__(self, member: MemberProcess, keys: int, settings: BenchmarkSettings) -> None:
        self._member = member
        # Round down to a whole number of transactions.
        self._keys = keys // BULK_PUTS_PER_TXN * BULK_PUTS_PER_TXN
        self._indexed = settings.indexed
        self._extra_keys = 0
        self._key_count_file = member.root / "filled"
        """Records how many keys an earlier run wrote."""

    def list_steps(self) -> dict[str, Callable[[], RoundMetrics]]:
        steps = {
            "fill": self.measure_fill,
            "memory": self.measure_idle_memory,
            "restart": self.measure_restart,
        }
        steps.update(cold=self.measure_cold_restart, crash=self.measure_crash_restart)
        if self._keys <= MAX_KEYS_FOR_MAINTENANCE:
            steps["compaction"] = self.measure_compaction
            steps["defragmentation"] = self.measure_defragmentation
        return steps

    def measure_fill(self) -> RoundMetrics:
        """Write all keys in transactions, and overwrite the first half unless the store is very
        large. Reuse the data from an earlier run if there is any."""
        self._member.start()
        if self._key_count_file.exists():
            self._keys = int(self._key_count_file.read_text())
            self._extra_keys = self._count_keys() - self._keys
            return {"keys": self._keys}
        overwritten = self._keys // 2 if self._keys <= MAX_KEYS_FOR_MAINTENANCE else 0
        self._keys, seconds = self._bulk_put(self._keys)
        if overwritten:
            overwritten, overwrite_seconds = self._bulk_put(overwritten)
            seconds += overwrite_seconds
        self._put_new_keys(b"after/", PUTS_AFTER_FILL)
        self._check_key_count()
        self._key_count_file.write_text(str(self._keys))
        rate = (self._keys + overwritten) / seconds
        return {"rate": rate, "seconds": seconds, "keys": self._keys}

    def _bulk_put(self, keys: int) -> tuple[int, float]:
        """Write the first ``keys`` keys. Return (number of keys written, elapsed seconds)."""
        with open_load_session(
            self._member,
            request_templates.BulkPutSource(KEY_PREFIX, VALUE),
            FILL_CONNECTIONS,
            self._indexed,
        ) as load:
            timings = ClosedLoopGenerator(load, FILL_DEPTH).send_requests(
                keys // BULK_PUTS_PER_TXN, MAX_FILL_SECONDS
            )
        return len(timings.latencies) * BULK_PUTS_PER_TXN, timings.seconds

    def _put_new_keys(self, prefix: bytes, puts: int) -> None:
        """Write new keys, using a separate put request for each."""
        with open_load_session(
            self._member, request_templates.make_put_source(KEY_PREFIX + prefix), 10, self._indexed
        ) as load:
            self._extra_keys += len(ClosedLoopGenerator(load, 10).send_requests(puts).latencies)

    def _check_key_count(self, uncertain: int = 0) -> None:
        """Check that the store has the expected number of keys. Up to ``uncertain`` extra keys are
        allowed, because a put that failed may still have been applied."""
        actual = self._count_keys()
        expected = self._keys + self._extra_keys
        if not expected <= actual <= expected + uncertain:
            raise LoadError(f"{actual} keys, not the {expected} that were put")
        self._extra_keys = actual - self._keys

    def _count_keys(self) -> int:
        client = GrpcClient(self._member.port)
        try:
            return client.count_keys(KEY_PREFIX)
        finally:
            client.close()

    def measure_idle_memory(self) -> RoundMetrics:
        time.sleep(BASELINE_SECONDS)
        memory = self._member.read_memory_usage()
        return {
            "resident_mib": memory.resident,
            "anonymous_mib": memory.anonymous,
            "peak_mib": memory.peak,
            "database_mib": self._get_db_size_mib(),
        }

    def _get_db_size_mib(self) -> float:
        client = GrpcClient(self._member.port)
        try:
            return float(client.get_status().dbSize) / 2**20
        finally:
            client.close()

    def measure_restart(self) -> RoundMetrics:
        stop_seconds = self._member.stop()
        return {"stop_seconds": stop_seconds, **self._measure_startup()}

    def _measure_startup(self) -> RoundMetrics:
        """Start the member. Measure how long it takes to serve the first get, and how much memory
        it uses before any keys are scanned."""
        seconds, memory = self._member.start(), self._member.read_memory_usage()
        return {
            "start_seconds": seconds,
            "restart_mib": memory.resident,
            "restart_anonymous_mib": memory.anonymous,
        }

    def measure_cold_restart(self) -> RoundMetrics:
        """Evict the data files from the page cache to simulate a reboot, and measure the
        restart."""
        self._member.stop()
        os.sync()
        drop_page_cache(self._member.data_dir)
        sample = self._measure_startup()
        self._check_key_count()
        return sample

    def measure_crash_restart(self) -> RoundMetrics:
        """Put more keys, kill and restart the server, and count the acknowledged puts it lost.

        Lost puts are reported as a metric rather than an error, because etcd 3.5.0 to 3.5.2 are
        known to lose entries when killed under load.
        """
        # Use a unique prefix, because a reused store still contains the keys that this step wrote
        # in earlier runs.
        self._put_new_keys(b"crash/%d/" % self._extra_keys, 5_000)
        self._member.kill()
        sample = self._measure_startup()
        lost = self._keys + self._extra_keys - self._count_keys()
        self._extra_keys -= lost
        return {**sample, "lost": float(lost)}

    def measure_compaction(self) -> RoundMetrics:
        client = GrpcClient(self._member.port)
        try:
            revision = client.get_status().header.revision
        finally:
            client.close()
        request = pb.CompactionRequest(revision=revision, physical=True)
        puts = request_templates.make_put_source(KEY_PREFIX + b"compaction/")
        return self._measure_call_under_load(puts, api.COMPACT, request, pb.CompactionResponse)

    def measure_defragmentation(self) -> RoundMetrics:
        before = self._get_db_size_mib()
        gets = request_templates.make_random_get_source(KEY_PREFIX, self._keys, len(VALUE))
        source = MixedReadWriteSource(
            gets, request_templates.make_put_source(KEY_PREFIX + b"defragmentation/"), 2
        )
        request = pb.DefragmentRequest()
        sample = self._measure_call_under_load(
            source, api.DEFRAGMENT, request, pb.DefragmentResponse
        )
        return {**sample, "database_before_mib": before, "database_mib": self._get_db_size_mib()}

    def _measure_call_under_load(
        self, source: RequestSource, path: str, request: Message, response_type: type[Message]
    ) -> RoundMetrics:
        """Generate load before, during and after a maintenance call."""
        maintenance = GrpcClient(self._member.port)
        with open_load_session(self._member, source, 10, self._indexed) as load, gc_disabled():
            load.strict = False
            load.loop.add([maintenance.channel])
            generator = OpenLoopGenerator(load, REQUEST_RATE)
            generator.on_other_channel = lambda channel, done: maintenance.complete_calls(done)
            generator.start()
            generator.run_for(BASELINE_SECONDS)
            call = maintenance.start_call(path, request)
            load.loop.flush_channel(maintenance.channel)
            generator.run_until(lambda: has_call_finished(call))
            generator.run_for(MIN_WINDOW_SECONDS)
            timings = generator.drain()
            call.parse_response(response_type)
        rejected = count_overload_rejections(load.failures)
        writes = timings.streams
        if isinstance(source, MixedReadWriteSource):
            writes = [stream for stream in writes if source.is_write(stream)]
        self._extra_keys += len(writes)
        self._check_key_count(uncertain=rejected)
        return {**compute_latency_impact(source, timings, call), "refused": float(rejected)}


def drop_page_cache(directory: Path) -> None:
    """Evict all files in a directory from the page cache."""
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def has_call_finished(call: RpcCall) -> bool:
    """Return whether a call has finished. Raises LoadError if it has timed out."""
    if (
        call.ended_at is None
        and time.perf_counter() - call.started_at > MAINTENANCE_TIMEOUT_SECONDS
    ):
        raise LoadError(f"maintenance took more than {MAINTENANCE_TIMEOUT_SECONDS:.0f} s")
    return call.ended_at is not None


def compute_latency_impact(
    source: RequestSource, timings: RequestTimings, call: RpcCall
) -> RoundMetrics:
    """Compare the latencies of the requests before and during a maintenance call."""
    assert call.ended_at is not None
    window_end = max(call.ended_at, call.started_at + MIN_WINDOW_SECONDS)
    rows = list(zip(timings.start_times, timings.latencies, timings.streams, strict=True))
    before = [latency for started_at, latency, _ in rows if started_at + latency <= call.started_at]
    during = [row for row in rows if row[0] < window_end and row[0] + row[1] > call.started_at]
    sample = {
        "seconds": call.ended_at - call.started_at,
        "before_p99_ms": compute_p99_ms(before),
        "stall_ms": max(latency for _, latency, _ in during) * 1e3,
    }
    if not isinstance(source, MixedReadWriteSource):
        return {**sample, "during_p99_ms": compute_p99_ms([latency for _, latency, _ in during])}
    writes = [latency for _, latency, stream in during if source.is_write(stream)]
    reads = [latency for _, latency, stream in during if not source.is_write(stream)]
    return {
        **sample,
        "during_read_p99_ms": compute_p99_ms(reads),
        "during_write_p99_ms": compute_p99_ms(writes),
    }


def compute_p99_ms(values: Sequence[float]) -> float:
    return percentile(sorted(values), 99) * 1e3


@contextmanager
def open_load_session(
    member: MemberProcess, source: RequestSource, connections: int, indexed: bool
) -> Iterator[LoadConnectionGroup]:
    """Yield a group of connections that has its own epoll loop, and close the loop afterward."""
    loop = EpollLoop()
    try:
        yield LoadConnectionGroup(loop, [member.port], connections, source, indexed)
    finally:
        loop.close()


def compare_large_stores(
    programs: Sequence[ServerExecutable],
    root: Path,
    settings: BenchmarkSettings,
    keys: int,
    *,
    keep: bool,
    log: ProgressLogger,
) -> list[WorkloadResult]:
    """Run all steps ``settings.rounds`` times on each server, one server at a time. With ``keep``,
    leave the data in place for the next run."""
    results = {
        name: WorkloadResult(f"large-{name}", f"{keys:,} keys: {STEP_TITLES[name]}")
        for name in STEP_TITLES
    }
    for number in range(settings.rounds):
        for index in get_server_order(number):
            program = programs[index]
            quota = f"--quota-backend-bytes={max(8 << 30, keys * QUOTA_BYTES_PER_KEY)}"
            member = MemberProcess(program, root / f"large-{program.label}-{keys}", (quota,))
            member.start_timeout = START_TIMEOUT_SECONDS
            try:
                _run_steps(LargeStoreBenchmark(member, keys, settings), program.label, results, log)
            finally:
                if keep:
                    member.stop()
                else:
                    member.stop_and_delete()
    return list(results.values())


def _run_steps(
    benchmark: LargeStoreBenchmark,
    label: str,
    results: dict[str, WorkloadResult],
    log: ProgressLogger,
) -> None:
    """Run the steps on one server, and stop at the first failure."""
    for name, step in benchmark.list_steps().items():
        started_at = time.perf_counter()
        try:
            sample = step()
        except EXPECTED_ERRORS as error:
            results[name].errors[label] = str(error) or repr(error)
            log(f"large-{name}: {label} FAILED: {error}")
            return
        results[name].samples.setdefault(label, []).append(sample)
        log(f"large-{name}: {label} {time.perf_counter() - started_at:.1f} s")
