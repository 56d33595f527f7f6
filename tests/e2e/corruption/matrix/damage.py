"""Changes the files of a stopped member as a bad disk, or a rollback, would."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from kvorum.member.backend.pages import _Pages
from tests.e2e.corruption.matrix.plan import FILES
from tests.harness.wal_damage import copy_folder
from tests.harness.walfile import read_frames

PAGE = 4096
_PATTERNS = {
    "wal": "wal/*.wal",
    "snap": "snap/*.snap",
    "database": "snap/kvorum.mdb",
    "index": "snap/index.mdb",
    "manifest": "manifest",
    "applied": "applied-index",
}


def apply(kind: str, target: str, data_dir: Path, older_dir: Path, rng: random.Random) -> None:
    """Damage a file or a table in ``data_dir``. ``older_dir`` is an earlier copy of it."""
    if kind == "older-directory":
        copy_folder(older_dir, data_dir)
        return
    pattern = _PATTERNS[target if target in FILES else "database"]
    path, older = (max((one / "member").glob(pattern)) for one in (data_dir, older_dir))
    table = None if target in FILES else target.encode()
    if kind == "missing":
        path.unlink()
    elif kind == "empty":
        os.truncate(path, 0)
    elif kind == "truncated":
        os.truncate(path, rng.randrange(1, _used_size(path)))
    elif kind == "older-file":
        path.unlink()
        shutil.copy(older, path.with_name(older.name))
    else:
        offset = rng.choice(_offsets(path, table))
        with path.open("r+b") as file:
            page = os.pread(file.fileno(), PAGE, offset)
            if kind == "flipped-bit":
                page = _flip(page, rng)
            elif kind == "zeroed-page":
                page = bytes(len(page))
            else:
                offset, page = _older_page(path, older, table, rng)
            os.pwrite(file.fileno(), page, offset)


def _used_size(path: Path) -> int:
    """Return the size without the space that the log has allocated in advance."""
    return read_frames(path)[-1].end if path.suffix == ".wal" else path.stat().st_size


def _offsets(path: Path, table: bytes | None) -> list[int]:
    """Return the offsets of the pages that are in use, or of a table's leaves. An empty table only
    has its row in the list of tables."""
    if path.suffix != ".mdb":
        return list(range(0, _used_size(path), PAGE))
    with closing(_Pages(path)) as pages:

        def leaves(root: int) -> list[int]:
            return [int.from_bytes(page[:8], "little") * PAGE for page, _ in pages.leaves(root)]

        roots = [root for name, _, root in pages.tables() if table in (None, name)]
        found = [offset for root in roots for offset in leaves(root)]
        if table is None:
            found += [0, PAGE, *leaves(pages.free_list[1])]
        return found if table and found else found + leaves(pages._tables_root)


def _flip(page: bytes, rng: random.Random) -> bytes:
    # Zeros are mostly unused space.
    at = rng.choice([at for at, byte in enumerate(page) if byte] or [0])
    return page[:at] + bytes([page[at] ^ 1 << rng.randrange(8)]) + page[at + 1 :]


def _older_page(
    path: Path, older: Path, table: bytes | None, rng: random.Random
) -> tuple[int, bytes]:
    """Return an offset, and earlier content for the page there."""

    def reader(file: Path) -> Callable[[int], bytes]:
        with file.open("rb") as opened:
            data = opened.read(max(_used_size(path), _used_size(older)) + PAGE)
        return lambda offset: data[offset : offset + PAGE]

    now, before = reader(path), reader(older)
    offsets = _offsets(path, table)
    if table is None:
        offset = rng.choice([at for at in offsets if now(at) != before(at)] or offsets)
        return offset, before(offset).ljust(len(now(offset)), b"\0")
    # The worst case: the page had the same number, and belonged to the same table.
    offset = rng.choice(offsets)
    return offset, now(offset)[:8] + before(rng.choice(_offsets(older, table)))[8:]
