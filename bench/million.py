"""A large store: filling, memory, restarts, and puts while it is compacted and defragmented."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from google.protobuf.message import Message

from bench import client as api
from bench import sources
from bench.client import GrpcClient, RpcCall
from bench.load import (
    ClosedLoopGenerator,
    LoadSession,
    OpenLoopGenerator,
    RequestTimings,
    gc_disabled,
)
from bench.measure import RoundMetrics
from bench.members import MemberProcess, ServerProgram
from bench.runner import EXPECTED_ERRORS, ProgressLogger, WorkloadResult, get_server_order
from bench.sources import BULK_PUTS_PER_TXN, VALUE, MixedReadWriteSource, RequestSource
from bench.stats import percentile
from bench.wire import EpollLoop, LoadError
from bench.workloads import BenchmarkSettings, count_overload_rejections
from kvorum.common.pb import etcdserverpb as pb

KEY_PREFIX: Final = b"million/"
REQUEST_RATE: Final = 1_000
"""Requests/s while a maintenance call runs: well below what either server can do."""

BASELINE_SECONDS: Final = 2.0
"""Rest before memory is read, and load before and after a maintenance call."""

MIN_WINDOW_SECONDS: Final = 1.0
"""Seconds that count as 'meanwhile' even if the maintenance call is over earlier."""

MAINTENANCE_TIMEOUT_SECONDS: Final = 600.0
START_TIMEOUT_SECONDS: Final = 900.0
"""A server that reads all keys first needs minutes for some ten million."""
FILL_CONNECTIONS: Final = 4
FILL_DEPTH: Final = 4
MAX_FILL_SECONDS: Final = 600.0
"""With what etcd has after this time, the other steps are done."""
MAX_KEYS_FOR_MAINTENANCE: Final = 2_000_000
"""Stores of more keys are not overwritten, compacted and defragmented: that would take hours."""
PUTS_AFTER_FILL: Final = 20_000
"""Puts that follow. Both servers keep the last thousands of entries of the log in memory, and those
of the filling are 50 times as large as usual."""
QUOTA_BYTES_PER_KEY: Final = 1024
"""Bytes of the quota for each key."""

STEP_TITLES: Final = {
    "fill": f"filling with 256 B values, {MAX_FILL_SECONDS / 60:.0f} minutes at most",
    "memory": "at rest after that",
    "restart": "restart after SIGTERM",
    "cold": "the same, with none of its files in memory",
    "crash": "restart after kill -9",
    "compaction": f"compaction, with {REQUEST_RATE:,} puts/s",
    "defragmentation": f"defragmentation, with {REQUEST_RATE:,} puts and gets/s",
}


class LargeStoreBenchmark:
    """The steps on one member, in the order of TITLES."""

    def __init__(self, member: MemberProcess, keys: int, settings: BenchmarkSettings) -> None:
        self._member = member
        # Whole transactions only.
        self._keys = keys // BULK_PUTS_PER_TXN * BULK_PUTS_PER_TXN
        self._indexed = settings.indexed
        self._extra_keys = 0
        self._key_count_file = member.root / "filled"
        """Says how many keys an earlier run has put there."""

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
        """All keys once, in transactions, and of a smaller store the first half again; or what an
        earlier run has left."""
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
        """Put the first keys. Returns how many, and the seconds."""
        with open_load_session(
            self._member, sources.BulkPutSource(KEY_PREFIX, VALUE), FILL_CONNECTIONS, self._indexed
        ) as load:
            timings = ClosedLoopGenerator(load, FILL_DEPTH).send_requests(
                keys // BULK_PUTS_PER_TXN, MAX_FILL_SECONDS
            )
        return len(timings.latencies) * BULK_PUTS_PER_TXN, timings.seconds

    def _put_new_keys(self, prefix: bytes, puts: int) -> None:
        """Put new keys, one with each request."""
        with open_load_session(
            self._member, sources.make_put_source(KEY_PREFIX + prefix), 10, self._indexed
        ) as load:
            self._extra_keys += len(ClosedLoopGenerator(load, 10).send_requests(puts).latencies)

    def _check_key_count(self, uncertain: int = 0) -> None:
        """All keys that were put must be there; those of ``uncertain`` failed puts may be."""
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
        """Seconds to the first answered get, and memory then: before anybody has counted keys."""
        seconds, memory = self._member.start(), self._member.read_memory_usage()
        return {
            "start_seconds": seconds,
            "restart_mib": memory.resident,
            "restart_anonymous_mib": memory.anonymous,
        }

    def measure_cold_restart(self) -> RoundMetrics:
        """As after a start of the machine, but for the program itself."""
        self._member.stop()
        os.sync()
        drop_page_cache(self._member.data_dir)
        sample = self._measure_startup()
        self._check_key_count()
        return sample

    def measure_crash_restart(self) -> RoundMetrics:
        """Some puts more, then SIGKILL: what was answered must be there afterwards.

        What is missing is a result, not an end of the run: etcd 3.5.0 to 3.5.2 are known to lose
        entries when they are killed under load.
        """
        # The store may be that of an earlier run, which has put such keys, too.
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
        puts = sources.make_put_source(KEY_PREFIX + b"compaction/")
        return self._measure_call_under_load(puts, api.COMPACT, request, pb.CompactionResponse)

    def measure_defragmentation(self) -> RoundMetrics:
        before = self._get_db_size_mib()
        gets = sources.make_random_get_source(KEY_PREFIX, self._keys, len(VALUE))
        source = MixedReadWriteSource(
            gets, sources.make_put_source(KEY_PREFIX + b"defragmentation/"), 2
        )
        request = pb.DefragmentRequest()
        sample = self._measure_call_under_load(
            source, api.DEFRAGMENT, request, pb.DefragmentResponse
        )
        return {**sample, "database_before_mib": before, "database_mib": self._get_db_size_mib()}

    def _measure_call_under_load(
        self, source: RequestSource, path: str, request: Message, response_type: type[Message]
    ) -> RoundMetrics:
        """Offer load before, during and after one maintenance call."""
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
    """Have the system drop what it has in memory of the files in a folder."""
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def has_call_finished(call: RpcCall) -> bool:
    """Whether a call is over; raises LoadError when it takes too long."""
    if (
        call.ended_at is None
        and time.perf_counter() - call.started_at > MAINTENANCE_TIMEOUT_SECONDS
    ):
        raise LoadError(f"maintenance took more than {MAINTENANCE_TIMEOUT_SECONDS:.0f} s")
    return call.ended_at is not None


def compute_latency_impact(
    source: RequestSource, timings: RequestTimings, call: RpcCall
) -> RoundMetrics:
    """Latencies of the requests that were over before the call, and of those it could delay."""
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
) -> Iterator[LoadSession]:
    """A load with a loop of its own, closed afterwards."""
    loop = EpollLoop()
    try:
        yield LoadSession(loop, [member.port], connections, source, indexed)
    finally:
        loop.close()


def compare_large_stores(
    programs: Sequence[ServerProgram],
    root: Path,
    settings: BenchmarkSettings,
    keys: int,
    *,
    keep: bool,
    log: ProgressLogger,
) -> list[WorkloadResult]:
    """All steps on both servers, one server after the other, ``settings.rounds`` times. What is to
    be kept is used by the next run."""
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
    """One server's steps; after one that fails the others cannot be done."""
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
