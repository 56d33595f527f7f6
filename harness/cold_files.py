"""Evicts files from the page cache, and measures what reading them costs."""

from __future__ import annotations

import itertools
import os
import random
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from resource import RUSAGE_SELF, getrusage

import pytest

from harness.prerequisites import skip_unless
from kvorum._common import step_timer

_BLOCK_BYTES = 512


def count_cached_bytes(path: Path) -> int:
    command = ["fincore", "--bytes", "--noheadings", "--output=RES", path]
    return int(subprocess.run(command, capture_output=True, check=True).stdout)


def evict(path: Path) -> None:
    """Drop a file that nobody has mapped from the cache. Skip the test if that is impossible."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        with measure_reads() as reads:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            os.pread(file.fileno(), 1, 0)
    skip_unless(reads.bytes > 0, "requires a temporary directory on a disk")


@dataclass
class DiskReads:
    bytes: int = 0
    faults: int = 0


@contextmanager
def measure_reads() -> Iterator[DiskReads]:
    """Count what this process reads from the disk, and how often it waits for a mapped page."""
    reads, before = DiskReads(), getrusage(RUSAGE_SELF)
    yield reads
    after = getrusage(RUSAGE_SELF)
    reads.bytes = (after.ru_inblock - before.ru_inblock) * _BLOCK_BYTES
    reads.faults = after.ru_majflt - before.ru_majflt


def end_steps_at_random(monkeypatch: pytest.MonkeyPatch, rng: random.Random, share: float) -> None:
    """Make it seem as if this share of all reads waited for a slow disk. This needs the sources."""
    faults = itertools.accumulate(rng.random() < share for _ in itertools.count())
    monkeypatch.setattr(step_timer, "MAX_STEP_SECONDS", 0)
    monkeypatch.setattr(step_timer, "count_major_faults", faults.__next__)
