"""Benchmark a three-member cluster whose disk syncs are delayed or stalled.

A custom FUSE file system (``slowfs.c``) adds the delay. Intercepting libc calls would not work,
because etcd bypasses libc and Kvorum can have the kernel run its syncs asynchronously. The files
are stored in memory, so the speed of the real disk does not affect the results.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Final

from bench.cluster import Cluster, get_member_status
from bench.loadgen import request_templates
from bench.loadgen.load_generators import LoadConnectionGroup, OpenLoopGenerator
from bench.loadgen.socket_loop import EpollLoop, LoadError
from bench.round_metrics import CpuMeter, RoundMetrics, compute_round_metrics
from bench.server_process import (
    POLL_INTERVAL_SECONDS,
    MemberProcess,
    ServerExecutable,
    ServerUnderTest,
)
from bench.workloads import BenchmarkSettings, Workload, run_with_client, verify_puts

SLOWFS_SOURCE: Final = Path(__file__).with_name("slowfs.c")
BUILD_DIR: Final = Path(__file__).resolve().parent.parent / "build"
TMPFS_DIR: Final = Path("/dev/shm")
STALL_INTERVAL_MS: Final = 8_000
"""The interval between stalls. Each stall lasts 3 seconds."""
CATCH_UP_TIMEOUT_SECONDS: Final = 120.0

SLOW_TARGETS: Final = ("follower", "leader", "all")


class SlowDisk:
    """A file system mounted at ``path``, with an adjustable sync delay."""

    def __init__(self, path: Path) -> None:
        program = build_slowfs()
        self.path = path
        self._backing_dir = Path(
            tempfile.mkdtemp(prefix="slow-disk-", dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None)
        )
        self._delay_file = self._backing_dir / "pace"
        self.clear_sync_delay()
        files = self._backing_dir / "files"
        files.mkdir()
        path.mkdir(parents=True)
        # slowfs daemonizes once it is mounted, and exits after `unmount`.
        if subprocess.run([program, files, self._delay_file, path]).returncode:
            shutil.rmtree(self._backing_dir)
            raise LoadError(f"cannot mount a slow disk at {path}")

    def set_sync_delay(self, sync_ms: int, stall_interval_ms: int = 0) -> None:
        """Delay each sync by ``sync_ms``, and stall the disk once every ``stall_interval_ms``. An
        interval of 0 disables stalls."""
        self._delay_file.write_text(f"{sync_ms:6} {stall_interval_ms:6}")

    def clear_sync_delay(self) -> None:
        self.set_sync_delay(0)

    def unmount(self) -> None:
        """Unmount lazily, so that open files remain usable, and delete the data."""
        subprocess.run(["fusermount3", "-u", "-z", self.path], check=True)
        shutil.rmtree(self._backing_dir)


@cache
def build_slowfs() -> Path:
    """Compile slowfs and return its path. Raises LoadError if a build dependency is missing."""
    program = BUILD_DIR / "slowfs"
    BUILD_DIR.mkdir(exist_ok=True)
    try:
        pkg_config = subprocess.run(
            ["pkg-config", "--cflags", "--libs", "fuse3"],
            capture_output=True,
            text=True,
            check=True,
        )
        flags = pkg_config.stdout.split()
        # Another test worker may be building or starting the program at the same time.
        output = program.with_suffix(f".{os.getpid()}")
        subprocess.run(["cc", "-O1", "-o", output, SLOWFS_SOURCE, *flags], check=True)
        output.replace(program)
    except (OSError, subprocess.CalledProcessError) as error:
        message = "slow disks need a C compiler, pkg-config, FUSE and its headers (libfuse3-dev)"
        raise LoadError(f"{message}: {error}") from error
    return program


class SlowDiskCluster(Cluster):
    """A cluster in which each member has its own `SlowDisk`."""

    def __init__(self, program: ServerExecutable, root: Path) -> None:
        self._disks: dict[str, SlowDisk] = {}
        super().__init__(program, root)

    def _create_member(self, name: str) -> MemberProcess:
        disk = self._disks[name] = SlowDisk(self._root / name)
        return MemberProcess(self.program, disk.path / "member", self._flags, name)

    def select_disks(self, target: str) -> list[SlowDisk]:
        """Return the disks of the members that ``target`` selects. ``target`` is one of
        `SLOW_TARGETS`."""
        return [self._disks[member.name] for member in self.select_members(target)]

    def select_members(self, target: str) -> list[MemberProcess]:
        members = {"follower": self.followers[:1], "leader": [self.leader], "all": self.members}
        return members[target]

    def stop_and_delete(self) -> None:
        for disk in self._disks.values():
            disk.clear_sync_delay()
        for member in self.members:
            member.stop()
        for disk in self._disks.values():
            disk.unmount()
        shutil.rmtree(self._root, ignore_errors=True)


@dataclass(frozen=True, slots=True)
class SlowDiskWorkload:
    """Sends puts to the leader at a fixed rate while each sync takes ``sync_ms``."""

    target: str
    sync_ms: int
    stall_interval_ms: int
    rate: int

    @property
    def name(self) -> str:
        return f"disk-{'stalls' if self.stall_interval_ms else f'{self.sync_ms}ms'}-{self.target}"

    @property
    def title(self) -> str:
        stalls = (
            f", 3 s stall every {self.stall_interval_ms / 1000:.0f} s"
            if self.stall_interval_ms
            else ""
        )
        return f"put 256 B at {self.rate}/s; syncs of {self.sync_ms} ms{stalls}: {self.target}"

    def prepare(self, server: ServerUnderTest) -> None:
        """No setup is needed."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        assert isinstance(server, SlowDiskCluster)
        # Run for a full stall interval, so that every round includes a stall.
        settings = replace(settings, seconds=max(settings.seconds, self.stall_interval_ms / 1000))
        slow_members, disks = server.select_members(self.target), server.select_disks(self.target)
        for disk in disks:
            disk.set_sync_delay(self.sync_ms, self.stall_interval_ms)
        try:
            return self._measure_puts(server, slow_members, round_number, settings)
        finally:
            for disk in disks:
                disk.clear_sync_delay()

    def _measure_puts(
        self,
        cluster: SlowDiskCluster,
        slow_members: Sequence[MemberProcess],
        number: int,
        settings: BenchmarkSettings,
    ) -> RoundMetrics:
        prefix = b"%s/%d/" % (self.name.encode(), number)
        meter, loop = CpuMeter(cluster), EpollLoop()
        try:
            load = LoadConnectionGroup(
                loop,
                [cluster.port],
                10,
                request_templates.make_put_source(prefix),
                settings.indexed,
            )
            load.strict = False
            timings = OpenLoopGenerator(load, self.rate).run(
                settings.warm_up, settings.seconds, meter
            )
        finally:
            loop.close()
        lag = measure_replication_lag(cluster, slow_members)
        if not load.failures:  # failed puts may still have been applied
            run_with_client(cluster, lambda client: verify_puts(client, prefix, load.ok_count))
        return {**compute_round_metrics(timings, meter), **lag, "failed": float(len(load.failures))}


def measure_replication_lag(cluster: Cluster, members: Sequence[MemberProcess]) -> RoundMetrics:
    """Measure how far the slowest of ``members`` is behind, and how long it takes to catch up."""
    started_at = time.perf_counter()
    target = max(get_member_status(member).header.revision for member in cluster.members)
    missing = target - min(get_member_status(member).header.revision for member in members)
    while min(get_member_status(member).header.revision for member in members) < target:
        if time.perf_counter() - started_at > CATCH_UP_TIMEOUT_SECONDS:
            raise LoadError(f"a slow member is still behind after {CATCH_UP_TIMEOUT_SECONDS:.0f} s")
        time.sleep(POLL_INTERVAL_SECONDS)
    return {"lacking": float(missing), "lag_seconds": time.perf_counter() - started_at}


def list_slow_disk_workloads() -> list[Workload]:
    """Return the workloads for ``--slow-disk``."""
    profiles = ((1, 0, 900), (5, 0, 900), (20, 0, 200), (300, 0, 200), (1, STALL_INTERVAL_MS, 200))
    return [SlowDiskWorkload(target, *profile) for profile in profiles for target in SLOW_TARGETS]


def create_slow_disk_cluster(
    program: ServerExecutable, root: Path, workload: Workload
) -> ServerUnderTest:
    """Create the cluster for a slow-disk workload."""
    return SlowDiskCluster(program, root)
