"""``python -m bench.everyday_soak``: watch the memory of three members at 200 updates per second.

The load is that of ``everyday-200``. As in Kubernetes, compactions keep one interval of history.
Use a quiet machine, because a single request that times out ends the run.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from statistics import mean, median
from typing import Final

from bench.everyday import DATA_FLAGS, EverydayCluster
from bench.go_programs import GoProcess, start_go_program
from bench.loadgen.grpc_client import COMPACT, GrpcClient
from bench.process_usage import MemoryUsage, read_memory_usage
from bench.server_process import ServerExecutable
from kvorum._wire.pb import etcdserverpb as pb

UPDATES_PER_SECOND: Final = 200


def sample_memory(pids: Sequence[int], generator: GoProcess, end: float) -> list[list[MemoryUsage]]:
    """Return each member's samples, one per second, until ``end`` or the end of the load."""
    members: list[list[MemoryUsage]] = [[] for _ in pids]
    while True:
        for pid, samples in zip(pids, members, strict=True):
            samples.append(read_memory_usage(pid))
        if generator.wait_for_output(1) or time.monotonic() >= end:
            return members


def print_interval(minute: float, members: list[list[MemoryUsage]]) -> None:
    server = mean(median(s.anonymous - s.children for s in samples) for samples in members)
    sidecar = mean(median(s.children for s in samples) for samples in members)
    peak = max(s.anonymous for samples in members for s in samples)
    print(f"{minute:6g} {server:7.1f} {sidecar:8.1f} {peak:6.1f}", flush=True)


def run_soak(cluster: EverydayCluster, intervals: int, interval_seconds: int) -> None:
    """Raises LoadError if a request fails, a read is stale or an event is lost."""
    seconds = intervals * interval_seconds
    load = (f"--total={UPDATES_PER_SECOND * seconds}", f"--duration={seconds}s")
    flags = (*DATA_FLAGS, *load, *cluster.client_flags, "--pause")
    with start_go_program("kubeload", cluster.ports, "everyday", *flags) as generator:
        generator.read_message()
        generator.resume()
        started, revision = time.monotonic(), 0
        print("Anonymous memory per member, in MiB\nminute  server  sidecar   peak")
        for elapsed in range(interval_seconds, seconds + 1, interval_seconds):
            with closing(GrpcClient(cluster.port)) as client:
                if revision:
                    request = pb.CompactionRequest(revision=revision)
                    client.call(COMPACT, request, pb.CompactionResponse)
                revision = client.get_status().header.revision
            print_interval(elapsed / 60, sample_memory(cluster.pids, generator, started + elapsed))
            if generator.wait_for_output(0):
                break
        print(f"{generator.read_message()['operations']:,} updates succeeded")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.everyday_soak", description=__doc__)
    add = parser.add_argument
    add("--intervals", type=int, default=12, help="number of intervals (12)")
    add("--seconds", type=int, default=300, help="seconds per interval (300)")
    add("--server", default=str(Path(sys.executable).with_name("kvorum")), help="kvorum or etcd")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        program = ServerExecutable(Path(options.server).name, (options.server,))
        cluster = EverydayCluster(program, Path(root), sync_ms=0, round_trip_ms=0)
        try:
            cluster.start()
            run_soak(cluster, options.intervals, options.seconds)
        finally:
            cluster.stop_and_delete()


if __name__ == "__main__":
    main()
