"""``check perf`` and ``check datascale``, which measure whether a cluster is fast enough, and how
much memory keys take."""

from __future__ import annotations

import asyncio
import os
import sys
from collections import Counter
from statistics import pstdev
from time import monotonic
from typing import Final, NamedTuple

from kvorum._cli.ctl.async_helpers import ClusterConnections, run_with_connections
from kvorum._cli.ctl.connection import encode_arg
from kvorum._cli.ctl.error_messages import format_error
from kvorum._cli.ctl.metrics_scraper import scrape_metrics
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_INPUT, EXIT_ERROR, EXIT_UNSUPPORTED, CommandError
from kvorum._cli.framework.progress_bar import ProgressBar
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._common.shell_commands import format_command
from kvorum._common.stdio import escape_for_terminal
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import Error
from kvorum.client.namespace import RequestRange
from kvorum.client.plan import Endpoint
from kvorum.client.rpc_methods import COMPACT, DEFRAGMENT, DELETE, PUT, RANGE

_VALUE_BYTES: Final = 1024
_KEY_BYTES: Final = 256
PERF_DURATION_SECONDS: Final = 60.0
"""How long ``check perf`` writes, in seconds."""
_CLEANUP_TIMEOUT_SECONDS: Final = 60.0
"""The timeout for each step of the cleanup, in seconds. Deleting and compacting this many keys
takes longer than most commands."""


class PerfCheckLoadProfile(NamedTuple):
    clients: int
    rate: int
    """The writes per second that ``check perf`` requires."""
    key_count: int
    """The number of keys that ``check datascale`` writes."""


_LOAD_PROFILES: Final = {
    "s": PerfCheckLoadProfile(50, 150, 10_000),
    "m": PerfCheckLoadProfile(200, 1000, 100_000),
    "l": PerfCheckLoadProfile(500, 8000, 1_000_000),
    "xl": PerfCheckLoadProfile(1000, 15_000, 3_000_000),
}
"""The loads of etcdctl's checks."""
_MIN_THROUGHPUT_RATIO: Final = 0.9
"""The minimum share of the required writes. This limit and the next two, in seconds, are
etcdctl's."""
_MAX_LATENCY_SECONDS: Final = 0.5
_MAX_STDDEV_SECONDS: Final = 0.1


class LoadTestResults:
    def __init__(self) -> None:
        self.latencies: list[float] = []
        """The duration of each write."""
        self.elapsed = 0.0
        """The time from the start of the first write to the end of the last one, in seconds."""
        self.errors: Counter[str] = Counter()


def run_check_perf(invocation: Invocation) -> int:
    load = _get_load_profile(invocation)

    async def measure_performance(connections: ClusterConnections) -> int:
        key_range = await _require_empty_prefix(invocation, connections)
        results = await _generate_write_load(
            connections,
            key_range,
            load,
            count=round(load.rate * PERF_DURATION_SECONDS),
            rate=load.rate,
        )
        await _clean_up_test_keys(invocation, connections, key_range)
        return _report_perf_results(results, load)

    return run_with_connections(invocation, measure_performance)


def run_check_datascale(invocation: Invocation) -> int:
    load = _get_load_profile(invocation)

    async def measure_memory(connections: ClusterConnections) -> int:
        key_range = await _require_empty_prefix(invocation, connections)
        sys.stdout.write(
            f"Start data scale check for work load [{load.key_count} key-value pairs,"
            f" {_VALUE_BYTES} bytes per key-value, {load.clients} concurrent clients].\n"
        )
        sys.stdout.flush()
        before = await _fetch_total_memory(invocation, connections)
        results = await _generate_write_load(
            connections, key_range, load, count=load.key_count, rate=0
        )
        used = (await _fetch_total_memory(invocation, connections) - before) / 1e6
        await _clean_up_test_keys(invocation, connections, key_range)
        if results.errors:
            _print_error_counts(results)
            return EXIT_ERROR
        sys.stdout.write(f"PASS: Approximate system memory used : {used:.2f} MB.\n")
        return 0

    return run_with_connections(invocation, measure_memory)


def _get_load_profile(invocation: Invocation) -> PerfCheckLoadProfile:
    name = invocation["load"]
    if name not in _LOAD_PROFILES:
        raise CommandError(f"unknown load option {name}", EXIT_UNSUPPORTED)
    return _LOAD_PROFILES[name]


async def _require_empty_prefix(
    invocation: Invocation, connections: ClusterConnections
) -> RequestRange:
    """Return the range of the test's keys, which are deleted at the end. Raises `CommandError` if
    there are already keys in this range."""
    prefix = encode_arg(invocation["prefix"])
    if not prefix:
        raise CommandError(
            "--prefix must not be empty, because the test deletes all keys with this prefix",
            EXIT_BAD_INPUT,
        )
    request = pb.RangeRequest(
        key=prefix, range_end=get_prefix_range_end(prefix), limit=1, keys_only=True
    )
    if (await connections.transport.run(connections.view.call(RANGE, request))).kvs:
        name, tool = invocation["prefix"], invocation.path[0].name
        end_of_flags = ["--"] if name.startswith("-") else []
        command = format_command(tool, "del", "--prefix", *end_of_flags, name)
        raise CommandError(
            f'prefix "{name}" has keys. Delete with `{command}` first.', EXIT_BAD_INPUT
        )
    return prefix, get_prefix_range_end(prefix)


async def _generate_write_load(
    connections: ClusterConnections,
    key_range: RequestRange,
    load: PerfCheckLoadProfile,
    *,
    count: int,
    rate: int,
) -> LoadTestResults:
    """Write ``count`` keys, with one concurrent write for each client of the load. With a ``rate``,
    each write has a scheduled time, so that a slow server does not receive fewer requests."""
    results = LoadTestResults()
    bar = ProgressBar("writes", "")
    started_at = monotonic()
    numbers = iter(range(count))

    async def run_writer() -> None:
        for number in numbers:
            if rate:
                await asyncio.sleep(max(started_at + number / rate - monotonic(), 0))
            # Let the other clients start, because a write may complete without waiting.
            elif not number % 16:
                await asyncio.sleep(0)
            key = key_range[0] + number.to_bytes(8, "big") + os.urandom(_KEY_BYTES - 8)
            request = pb.PutRequest(key=key, value=os.urandom(_VALUE_BYTES))
            sent_at = monotonic()
            try:
                await connections.transport.run(connections.view.call(PUT, request))
            except Error as error:
                results.errors[format_error(error)] += 1
            results.latencies.append(monotonic() - sent_at)
            bar.advance(1, count - bar.done - 1)

    try:
        await asyncio.gather(*(run_writer() for _ in range(load.clients)))
    finally:
        bar.close()
    results.elapsed = monotonic() - started_at
    return results


async def _clean_up_test_keys(
    invocation: Invocation, connections: ClusterConnections, key_range: RequestRange
) -> None:
    request = pb.DeleteRangeRequest(key=key_range[0], range_end=key_range[1])
    response = await connections.transport.run(
        connections.session.call(DELETE, request, _CLEANUP_TIMEOUT_SECONDS)
    )
    if invocation["auto-compact"]:
        compaction = pb.CompactionRequest(revision=response.header.revision, physical=True)
        await connections.transport.run(
            connections.session.call(COMPACT, compaction, _CLEANUP_TIMEOUT_SECONDS)
        )
        sys.stdout.write(f"Compacting with revision {response.header.revision}\n")
    if invocation["auto-defrag"]:
        for endpoint in connections.session.endpoints:
            operation = connections.session.call(
                DEFRAGMENT, pb.DefragmentRequest(), _CLEANUP_TIMEOUT_SECONDS, at=endpoint
            )
            await connections.transport.run(operation)
            sys.stdout.write(f'Defragmented "{escape_for_terminal(str(endpoint))}"\n')


async def _fetch_total_memory(invocation: Invocation, connections: ClusterConnections) -> float:
    """Return the total memory usage of all servers, in bytes."""

    async def fetch_memory(endpoint: Endpoint) -> float:
        metrics = await asyncio.to_thread(scrape_metrics, invocation, endpoint.url)
        return metrics.sum_samples("process_resident_memory_bytes")

    return sum(await asyncio.gather(*map(fetch_memory, connections.session.endpoints)))


def _print_error_counts(results: LoadTestResults) -> None:
    sys.stdout.write("FAIL: too many errors\n")
    for text, count in results.errors.most_common():
        sys.stdout.write(f"FAIL: ERROR({escape_for_terminal(text)}) -> {count}\n")


def _report_perf_results(results: LoadTestResults, load: PerfCheckLoadProfile) -> int:
    rate = len(results.latencies) / results.elapsed
    slowest = max(results.latencies)
    deviation = pstdev(results.latencies)
    if results.errors:
        _print_error_counts(results)
    checks = [
        (
            rate > load.rate * _MIN_THROUGHPUT_RATIO,
            "Throughput is",
            "FAIL: Throughput too low:",
            f"{rate:.0f} writes/s",
        ),
        (
            slowest <= _MAX_LATENCY_SECONDS,
            "Slowest request took",
            "Slowest request took too long:",
            f"{slowest:f}s",
        ),
        (deviation <= _MAX_STDDEV_SECONDS, "Stddev is", "Stddev too high:", f"{deviation:f}s"),
    ]
    for is_good, pass_text, fail_text, value in checks:
        sys.stdout.write(f"{f'PASS: {pass_text}' if is_good else fail_text} {value}\n")
    passed = all(check[0] for check in checks) and not results.errors
    sys.stdout.write("PASS\n" if passed else "FAIL\n")
    return 0 if passed else EXIT_ERROR
