"""Imitates the small address spaces and large pages of ARM kernels, without an emulator."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.preload_library import build_preload_library
from kvorum._member.backend import Backend
from kvorum._member.backend.defrag import estimate_repack_gain

PRELUDE = """
import asyncio, os, resource
from pathlib import Path
from kvorum._member.backend import Backend
"""
LIMIT_TO_39_BITS = "resource.setrlimit(resource.RLIMIT_AS, (1 << 39, 1 << 39))"


def run_script(script: str, directory: Path, page_bytes: int = 0) -> list[int]:
    """Run a script in a new process, and return the numbers that it prints."""
    env = dict(os.environ)
    if page_bytes:
        shim = build_preload_library(Path(__file__).with_name("page_size_shim.c"), directory)
        env |= {"LD_PRELOAD": str(shim), "FAKE_PAGE_BYTES": str(page_bytes)}
    command = [sys.executable, "-c", PRELUDE + script]
    return list(map(int, subprocess.check_output(command, cwd=directory, env=env).split()))


def test_other_processes_read_both_files_with_39_bits(tmp_path: Path) -> None:
    backend = Backend(tmp_path / "db")
    backend.index_file.create(["table"])
    backend.index_file.write(lambda tables: tables["table"].put([(b"a", b"1")]))
    size = backend.size()
    backend.close()
    script = f"""
from kvorum._member.backend.cross_process_reader import ReadOnlyDatabase, ReadOnlyIndexFile
{LIMIT_TO_39_BITS}
database = ReadOnlyDatabase(Path("db"))
index = ReadOnlyIndexFile(Path({backend.index_file.path.name!r}), ["table"])
print(database.sizes().total, index.begin_read()[1]["table"].row_count())
"""
    assert run_script(script, tmp_path) == [size, 1]


def test_five_members_share_one_process_with_39_bits(tmp_path: Path) -> None:
    script = f"""
{LIMIT_TO_39_BITS}
backends = []
for name in "abcde":
    os.mkdir(name)
    backends.append(backend := Backend(Path(name, "db")))
    backend.index_file.create(["table"])
    print(backend.database.map_size, backend.index_file._env.info()["map_size"])
"""
    assert min(run_script(script, tmp_path)) >= 2 << 30  # the default quota


@pytest.mark.parametrize("page_bytes", [4096, 16384, 65536])
def test_estimated_record_sizes_match_the_file(tmp_path: Path, page_bytes: int) -> None:
    script = """
from kvorum._operations.sidecar.insight.prefix_sizes import estimate_size_on_disk
for size in (2200, 17_000):
    backend = Backend(Path(str(size)))
    for number in range(500):
        backend.put("key", b"%017d" % number, os.urandom(size))
    backend.commit_now()
    print(backend.size_in_use(), 500 * estimate_size_on_disk(size))
"""
    sizes = run_script(script, tmp_path, page_bytes)
    assert sizes[1::2] == pytest.approx(sizes[::2], rel=0.2)


def test_small_database_is_repacked_into_larger_pages(tmp_path: Path) -> None:
    backend = Backend(tmp_path / "db")
    for bucket in ("meta", "lease", "members", "cluster", "auth"):
        backend.put(bucket, b"a", b"1")
    keys = [b"%017d" % number for number in range(1000)]
    for key in keys:
        backend.put("key", key, bytes(200))
    backend.commit_now()
    backend.delete_revisions(set(keys) - set(keys[::3]))
    backend.commit_now()
    assert estimate_repack_gain(backend.database)
    backend.database.env.copy(str(tmp_path / "moved"), compact=True)
    backend.close()
    script = """
async def main():
    backend = Backend(Path("moved"), loop=asyncio.get_running_loop())
    before = await backend.hash()
    await backend.defrag()
    assert await backend.hash() == before
    print(backend.database.env.stat()["psize"])
asyncio.run(main())
"""
    assert run_script(script, tmp_path, 65536) == [32768]
