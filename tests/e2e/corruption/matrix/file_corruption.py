"""Corrupts the files of a stopped member to simulate a bad disk or a rollback."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

from harness.wal_corruption import copy_sparse_directory
from harness.wal_frames import read_wal_frames
from kvorum._member.backend.lmdb_pages import open_pages
from tests.e2e.corruption.matrix.pairwise_cases import TARGET_FILES

PAGE_BYTES = 4096
_FILE_GLOBS = {
    "wal": "wal/*.wal",
    "snap": "snap/*.snap",
    "database": "snap/kvorum.mdb",
    "index": "snap/index.mdb",
    "manifest": "manifest",
}


def apply_corruption(
    kind: str, target: str, data_dir: Path, older_dir: Path, rng: random.Random
) -> None:
    """Corrupt a file or table in ``data_dir``. ``older_dir`` is an earlier copy of the
    directory."""
    if kind == "older-directory":
        copy_sparse_directory(older_dir, data_dir)
        return
    pattern = _FILE_GLOBS[target if target in TARGET_FILES else "database"]
    path, older = (max((directory / "member").glob(pattern)) for directory in (data_dir, older_dir))
    table = None if target in TARGET_FILES else target.encode()
    if kind == "missing":
        path.unlink()
    elif kind == "empty":
        os.truncate(path, 0)
    elif kind == "truncated":
        os.truncate(path, rng.randrange(1, _get_used_size(path)))
    elif kind == "older-file":
        path.unlink()
        shutil.copy(older, path.with_name(older.name))
    else:
        offset = rng.choice(_list_page_offsets(path, table))
        with path.open("r+b") as file:
            page = os.pread(file.fileno(), PAGE_BYTES, offset)
            if kind == "flipped-bit":
                page = _flip_random_bit(page, rng)
            elif kind == "zeroed-page":
                page = bytes(len(page))
            else:
                offset, page = _choose_stale_page(path, older, table, rng)
            os.pwrite(file.fileno(), page, offset)


def _get_used_size(path: Path) -> int:
    """Return a file's size, excluding the preallocated space of a WAL segment."""
    return read_wal_frames(path)[-1].end if path.suffix == ".wal" else path.stat().st_size


def _list_page_offsets(path: Path, table: bytes | None) -> list[int]:
    """Return the offsets of the leaf pages of ``table``, or of all pages in use if ``table`` is
    None.

    An empty table has no pages of its own. In that case, return the pages that hold the list of
    tables.
    """
    if path.suffix != ".mdb":
        return list(range(0, _get_used_size(path), PAGE_BYTES))
    with open_pages(path) as pages:

        def list_leaf_offsets(root: int) -> list[int]:
            return [
                int.from_bytes(page.data[:8], "little") * PAGE_BYTES
                for page in pages.iter_pages(root)
                if page.is_leaf
            ]

        roots = [tree.root for name, tree in pages.iter_tables() if table in (None, name)]
        offsets = [offset for root in roots for offset in list_leaf_offsets(root)]
        if table is None:
            offsets += [0, PAGE_BYTES, *list_leaf_offsets(pages.free_list.root)]
        return offsets if table and offsets else offsets + list_leaf_offsets(pages._tables.root)


def _flip_random_bit(page: bytes, rng: random.Random) -> bytes:
    # Prefer a nonzero byte, because most zero bytes are unused space.
    index = rng.choice([index for index, byte in enumerate(page) if byte] or [0])
    return page[:index] + bytes([page[index] ^ 1 << rng.randrange(8)]) + page[index + 1 :]


def _choose_stale_page(
    path: Path, older: Path, table: bytes | None, rng: random.Random
) -> tuple[int, bytes]:
    """Pick a random page, and return its offset along with the stale data that should overwrite
    it."""

    def make_page_reader(file: Path) -> Callable[[int], bytes]:
        with file.open("rb") as stream:
            data = stream.read(max(_get_used_size(path), _get_used_size(older)) + PAGE_BYTES)
        return lambda offset: data[offset : offset + PAGE_BYTES]

    read_current, read_older = make_page_reader(path), make_page_reader(older)
    offsets = _list_page_offsets(path, table)
    if table is None:
        offset = rng.choice(
            [start for start in offsets if read_current(start) != read_older(start)] or offsets
        )
        return offset, read_older(offset).ljust(len(read_current(offset)), b"\0")
    # Simulate the worst case: the stale page has the same page number as the page that it replaces,
    # and belongs to the same table.
    offset = rng.choice(offsets)
    return offset, read_current(offset)[:8] + read_older(
        rng.choice(_list_page_offsets(older, table))
    )[8:]
