"""Measure the cost of a full backup, and the time from starting a restore to the first read.

``python -m bench.backup_restore`` creates a 1 GB store, backs it up, restores it from the archive,
and starts a member on the restored data. By default, the archive is a local directory. Use
``--archive`` to choose another location.
"""

from __future__ import annotations

import argparse
import os
import resource
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.__main__ import create_data_root, find_kvorum_program, print_progress
from bench.server_process import MemberProcess
from kvorum.common.types import KeyValuePair
from kvorum.member.backend import Bucket
from kvorum.member.mvcc.kv_codec import encode_key_value
from kvorum.member.mvcc.revision import encode_rev_key
from kvorum.member.snap.bolt_writer import write_bolt_file

VALUE_BYTES: Final = 1000
"""The size of each value. Values are random, so they cannot be compressed."""
KEYS_PER_BATCH: Final = 1000
POLL_INTERVAL_SECONDS: Final = 0.05
"""How often to sample memory usage."""


def write_test_database(path: Path, megabytes: int) -> int:
    """Write a database in etcd's format, and return the number of keys."""
    keys = megabytes * 1_000_000 // VALUE_BYTES

    def generate_batches() -> Iterator[list[KeyValuePair]]:
        for first in range(2, keys + 2, KEYS_PER_BATCH):
            revisions = range(first, min(first + KEYS_PER_BATCH, keys + 2))
            yield [
                (
                    encode_rev_key(revision, 0),
                    encode_key_value(
                        b"key/%09d" % revision, revision, revision, 1, os.urandom(VALUE_BYTES), 0
                    ),
                )
                for revision in revisions
            ]

    buckets = {b.encode(): generate_batches() if b is Bucket.KEY else [] for b in sorted(Bucket)}
    write_bolt_file(path, buckets)
    return keys


class PeakMemoryMonitor:
    """Tracks the peak anonymous memory usage of a process, both with and without its
    descendants."""

    def __init__(self, pid: int) -> None:
        self.process_mib = self.total_mib = 0.0
        self._pid = pid
        self.stopped = threading.Event()

    def run(self) -> None:
        while not self.stopped.wait(POLL_INTERVAL_SECONDS):
            sizes = [_read_anonymous_mib(pid) for pid in _list_process_tree(self._pid)]
            self.process_mib, self.total_mib = (
                max(self.process_mib, *sizes[:1]),
                max(self.total_mib, sum(sizes)),
            )


def _list_process_tree(pid: int) -> list[int]:
    pids = [pid]
    for parent in pids:
        for path in Path(f"/proc/{parent}/task").glob("*/children"):
            pids += map(int, _read_text_or_empty(path).split())
    return pids


def _read_anonymous_mib(pid: int) -> float:
    lines = _read_text_or_empty(Path(f"/proc/{pid}/status")).splitlines()
    return sum(int(line.split()[1]) / 1024 for line in lines if line.startswith("RssAnon"))


def _read_text_or_empty(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:  # the process has exited
        return ""


@contextmanager
def report_time_and_memory(pid: int, label: str) -> Iterator[None]:
    """Print how long the ``with`` block took, and the peak memory usage of process ``pid`` while it
    ran."""
    monitor = PeakMemoryMonitor(pid)
    thread = threading.Thread(target=monitor.run)
    thread.start()
    started_at, cpu = time.perf_counter(), _get_children_cpu_seconds()
    try:
        yield
    finally:
        seconds = time.perf_counter() - started_at
        monitor.stopped.set()
        thread.join()
    print(
        f"{label}: {seconds:.1f} s, command CPU {_get_children_cpu_seconds() - cpu:.1f} s,"
        " anonymous memory"
        f" {monitor.process_mib:.0f} MiB, including subprocesses {monitor.total_mib:.0f} MiB"
    )


def _get_children_cpu_seconds() -> float:
    """Return the CPU time used by child processes that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def build_restore_flags(member: MemberProcess) -> tuple[str, ...]:
    """Return the flags that set a restored member's name, peer URL and data directory."""
    url = member.peer_url
    names = (f"--name={member.name}", f"--initial-cluster={member.name}={url}")
    return (*names, f"--initial-advertise-peer-urls={url}", f"--data-dir={member.data_dir}")


def measure_backup_and_restore(options: argparse.Namespace, root: Path) -> None:
    program = find_kvorum_program(options)
    ctl, utl = (Path(program.command[0]).with_name(name) for name in ("kvorumctl", "kvorumutl"))
    archive = options.archive or f"file://{root}/archive"
    print_progress("creating the store")
    keys = write_test_database(root / "db", options.megabytes)
    source = MemberProcess(program, root / "first", (f"--backup-to={archive}",))
    restored = MemberProcess(program, root / "second")
    flags: tuple[str | Path, ...] = (root / "db", "--skip-hash-check", *build_restore_flags(source))
    subprocess.run((utl, "snapshot", "restore", *flags), check=True, capture_output=True)
    source.start()
    print(f"{keys:,} keys; idle member: {source.read_memory_usage().anonymous:.0f} MiB")
    with report_time_and_memory(source.pid, "full backup and verification"):
        backup = (ctl, f"--endpoints=127.0.0.1:{source.port}", "--command-timeout=600s")
        subprocess.run((*backup, "backup", "now"), check=True)
    source.stop()
    started_at, cpu = time.perf_counter(), _get_children_cpu_seconds()
    process = subprocess.Popen((utl, "restore", archive, "--yes", *build_restore_flags(restored)))
    with report_time_and_memory(process.pid, "restored"):
        if process.wait() != 0:
            raise subprocess.CalledProcessError(process.returncode, process.args)
    restored.start()
    seconds, cpu = (
        time.perf_counter() - started_at,
        _get_children_cpu_seconds() - cpu + restored.cpu_seconds(),
    )
    print(f"from the archive to the first read: {seconds:.1f} s, CPU time {cpu:.1f} s")
    restored.stop()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.backup_restore", description=__doc__)
    parser.add_argument("--archive", help="e.g. s3://bucket/path (default: a local directory)")
    parser.add_argument("--megabytes", type=int, default=1000, help="size of the store")
    parser.add_argument("--kvorum", help="server to measure")
    parser.add_argument("--data-root", type=Path, help="directory for all generated data")
    options = parser.parse_args()
    root = create_data_root(options.data_root)
    try:
        measure_backup_and_restore(options, root)
    finally:
        shutil.rmtree(root, ignore_errors=True)


if __name__ == "__main__":
    main()
