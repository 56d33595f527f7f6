"""Tests for the defragmentation of a database whose pages are partly empty."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

import pytest

from harness.backend_helpers import run_with_backend
from kvorum._common.worker_processes import Worker
from kvorum._member.backend import Backend, DefragError
from kvorum._member.backend.defrag import DefragJob, estimate_repack_gain, get_defrag_copy_path
from kvorum._member.backend.lmdb_pages import PAGE_BYTES

pytestmark = pytest.mark.realtime


def make_key(number: int) -> bytes:
    return b"row%014d" % number


async def write_sparse_pages(backend: Backend, count: int = 6000, size: int = 200) -> None:
    random = Random(0)
    backend.put("meta", b"large", random.randbytes(10_000))
    for number in range(count):
        backend.put_revision(make_key(number), b"\n" + random.randbytes(size))
    await backend.commit()
    assert estimate_repack_gain(backend.database) == 0
    backend.delete_revisions(make_key(number) for number in range(count) if number % 3)
    await backend.commit()


def corrupt_file(backend: Backend, *, key: bytes = b"", header: bytes = b"") -> None:
    """Overwrite one key, or the two offsets in the header of each page of rows."""
    data = bytearray(backend.path.read_bytes())
    if key:
        data = data.replace(make_key(3003), key)
    for start in range(0, len(data), PAGE_BYTES):
        if data[start + 10] == 2 and b"row0" in data[start : start + PAGE_BYTES]:
            data[start + 12 : start + 12 + len(header)] = header
    with backend.path.open("r+b") as file:
        file.write(data)


@pytest.mark.parametrize(("count", "size"), [(6000, 200), (900, 1400)])
def test_defrag_frees_the_estimated_bytes(tmp_path: Path, count: int, size: int) -> None:
    async def scenario(backend: Backend) -> None:
        await write_sparse_pages(backend, count, size)
        digest, before = await backend.hash(), backend.size_in_use()
        gain = estimate_repack_gain(backend.database)
        await backend.defrag()
        assert backend.size() < 0.6 * before
        assert before - backend.size_in_use() == pytest.approx(gain, rel=0.1)
        assert await backend.hash() == digest
        assert estimate_repack_gain(backend.database) == 0

    run_with_backend(tmp_path, scenario)


def test_commits_during_repacking_survive(tmp_path: Path) -> None:
    expected: dict[bytes, bytes] = {}

    async def scenario(backend: Backend) -> None:
        await write_sparse_pages(backend)
        expected.update(backend.range("key", b"", None))
        task, number = asyncio.create_task(backend.defrag()), 0
        while not task.done():
            expected[make_key(6000 + number)] = b"\nnew"
            expected.pop(make_key(number), None)
            backend.put_revision(make_key(6000 + number), b"\nnew")
            backend.delete_revisions([make_key(number)])
            backend.put("meta", b"last", b"%d" % number)
            await backend.commit()
            number += 1
        await task

    async def check(backend: Backend) -> None:
        assert dict(backend.range("key", b"", None)) == expected

    run_with_backend(tmp_path, scenario)
    run_with_backend(tmp_path, check)


@pytest.mark.parametrize("outcome", ["canceled", "exited"])
def test_interrupted_worker_leaves_no_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outcome: str
) -> None:
    async def scenario(backend: Backend) -> None:
        def iterate_and_interrupt(worker: Worker, *args: Any, **kwargs: Any) -> Iterator[None]:
            steps = iterate(worker, *args, **kwargs)
            yield from islice(steps, 2)  # now it has a snapshot
            assert worker.process is not None
            worker.process.kill()
            if outcome == "canceled":
                job.cancel("test")
            yield from steps

        iterate = Worker.iterate
        await write_sparse_pages(backend, 60_000)
        job = DefragJob(backend.database)
        monkeypatch.setattr(Worker, "iterate", iterate_and_interrupt)
        with pytest.raises(DefragError, match=outcome):
            job.make_copy()
        assert backend.database.env.reader_check() == 0

    run_with_backend(tmp_path, scenario)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        ({"key": make_key(1)}, "out of order"),
        ({"header": (18).to_bytes(2, sys.byteorder)}, "missing or outdated"),
    ],
)
def test_corrupt_rows_are_not_dropped(
    tmp_path: Path, damage: dict[str, bytes], message: str
) -> None:
    async def scenario(backend: Backend) -> None:
        await write_sparse_pages(backend)
        corrupt_file(backend, **damage)
        with pytest.raises(DefragError, match=message):
            await backend.defrag()
        assert backend.path.stat().st_ino == backend.database.file_stat.st_ino
        assert not get_defrag_copy_path(backend.path).exists()
        corrupt_file(backend, header=b"\x20\0\xff\xff")
        assert estimate_repack_gain(backend.database) == 0

    run_with_backend(tmp_path, scenario)
