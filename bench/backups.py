"""What a full backup costs a member, and how soon its keys can be read again elsewhere.

``python -m bench.backups`` makes a store of 1 GB, has a member back it up, restores it from the
archive, and starts a member on that. ``--archive`` names another place than a folder.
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
from bench.members import MemberProcess
from kvorum.common.types import KeyValuePair
from kvorum.member.backend import Bucket
from kvorum.member.mvcc.kv import encode_key_value
from kvorum.member.mvcc.revision import encode_rev_key
from kvorum.member.snap.bolt_writer import write_bolt_file

VALUE_BYTES: Final = 1000
"""Bytes of each value. They are random, so that nothing can be compressed."""
KEYS_PER_BATCH: Final = 1000
POLL_INTERVAL_SECONDS: Final = 0.05
"""Seconds between two looks at the memory."""


def write_test_database(path: Path, megabytes: int) -> int:
    """Write a database as etcd has them. Returns the number of keys."""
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
    """The peak of anonymous memory, in MiB: of a process, and of all that it has started."""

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
    except OSError:  # the process has ended
        return ""


@contextmanager
def report_time_and_memory(pid: int, label: str) -> Iterator[None]:
    """Say how long the body takes, and how much memory a process needs meanwhile."""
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
        f"{label}: {seconds:.1f} s, CPU of commands {_get_children_cpu_seconds() - cpu:.1f} s, anonymous memory"
        f" {monitor.process_mib:.0f} MiB, with the processes it starts {monitor.total_mib:.0f} MiB"
    )


def _get_children_cpu_seconds() -> float:
    """CPU seconds of the commands that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def build_restore_flags(member: MemberProcess) -> tuple[str, ...]:
    """Where a restored member is to be."""
    url = member.peer_url
    names = (f"--name={member.name}", f"--initial-cluster={member.name}={url}")
    return (*names, f"--initial-advertise-peer-urls={url}", f"--data-dir={member.data_dir}")


def measure_backup_and_restore(options: argparse.Namespace, root: Path) -> None:
    program = find_kvorum_program(options)
    ctl, utl = (Path(program.command[0]).with_name(name) for name in ("kvorumctl", "kvorumutl"))
    archive = options.archive or f"file://{root}/archive"
    print_progress("making a store")
    keys = write_test_database(root / "db", options.megabytes)
    source = MemberProcess(program, root / "first", (f"--backup-to={archive}",))
    restored = MemberProcess(program, root / "second")
    flags: tuple[str | Path, ...] = (root / "db", "--skip-hash-check", *build_restore_flags(source))
    subprocess.run((utl, "snapshot", "restore", *flags), check=True, capture_output=True)
    source.start()
    print(f"{keys:,} keys; the member at rest: {source.read_memory_usage().anonymous:.0f} MiB")
    with report_time_and_memory(source.pid, "full backup, read back"):
        backup = (ctl, f"--endpoints=127.0.0.1:{source.port}", "--command-timeout=600s")
        subprocess.run((*backup, "backup", "now"), check=True)
    source.stop()
    started_at, cpu = time.perf_counter(), _get_children_cpu_seconds()
    process = subprocess.Popen((utl, "restore", archive, "--yes", *build_restore_flags(restored)))
    with report_time_and_memory(process.pid, "restored"):
        process.wait()
    restored.start()
    seconds, cpu = (
        time.perf_counter() - started_at,
        _get_children_cpu_seconds() - cpu + restored.cpu_seconds(),
    )
    print(f"from the archive to the first read: {seconds:.1f} s, of them CPU {cpu:.1f} s")
    restored.stop()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.backups", description=__doc__)
    parser.add_argument("--archive", help="such as s3://bucket/folder; a folder if not given")
    parser.add_argument("--megabytes", type=int, default=1000, help="size of the store")
    parser.add_argument("--kvorum", help="server to measure")
    parser.add_argument("--data-root", type=Path, help="folder for all that is written")
    options = parser.parse_args()
    root = create_data_root(options.create_data_root)
    try:
        measure_backup_and_restore(options, root)
    finally:
        shutil.rmtree(root, ignore_errors=True)


if __name__ == "__main__":
    main()
