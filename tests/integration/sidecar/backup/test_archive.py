"""An archive that does not do all that it should."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path
from typing import Any

import obstore
import pytest

from kvorum.sidecar.backup import archive as module
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.errors import ArchiveError
from kvorum.sidecar.backup.listing import look
from kvorum.sidecar.backup.names import Backup, BackupKind, new_timeline
from tests.harness.ports import free_port


def test_what_nobody_may_read_is_written_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is tried again and again, and must not fill the archive with copies."""
    archive, source = Archive(f"file://{tmp_path}/archive", make=True), tmp_path / "source"
    source.write_bytes(b"data")
    backup = Backup(1, new_timeline(5), BackupKind.FULL, 7, 5)

    async def refuse(*_: object, **__: object) -> None:
        raise PermissionError("403")

    monkeypatch.setattr(module, "_PAUSES", (0.0,))
    with monkeypatch.context() as patched:
        patched.setattr(obstore, "get_range_async", refuse)
        for _ in range(2):
            with pytest.raises(ArchiveError, match="cannot be read: 403"):
                asyncio.run(archive.save(backup, source))
    saved = asyncio.run(archive.save(backup, source))
    assert asyncio.run(look(archive, 1)).unsigned == [saved]


def test_errors_are_short(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are shown to people, and compared with the last one."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ALLOW_HTTP", "AWS_REGION"):
        monkeypatch.setenv(name, "true")
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_port()}")
    with pytest.raises(ArchiveError) as refused:
        asyncio.run(look(Archive("s3://bucket/prod")))
    assert str(refused.value) == "s3://bucket/prod cannot be listed: Connection refused"


def test_a_slow_way_gets_shorter_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each answer has to be there within a time."""
    archive, source = Archive(f"file://{tmp_path}/archive", make=True), tmp_path / "source"
    source.write_bytes(random.randbytes(1 << 20))
    backup = Backup(1, new_timeline(5), BackupKind.FULL, 7, 5)
    saved = asyncio.run(archive.save(backup, source))
    read, lengths = obstore.get_range_async, []

    async def slowly(store: Any, name: str, *, start: int, length: int) -> Any:
        lengths.append(length)
        if length > 100_000:
            raise TimeoutError
        return await read(store, name, start=start, length=length)

    monkeypatch.setattr(module, "_PAUSES", (0.0,) * 5)
    monkeypatch.setattr(obstore, "get_range_async", slowly)
    asyncio.run(archive.load(saved, tmp_path / "target"))
    assert (tmp_path / "target").read_bytes() == source.read_bytes()
    assert [length > 100_000 for length in lengths].count(True) == 2


def test_files_that_nobody_can_name(tmp_path: Path) -> None:
    """Whoever may add files to an archive cannot keep others from listing it."""
    archive, source = Archive(f"file://{tmp_path}/archive", make=True), tmp_path / "source"
    source.write_bytes(b"data")
    backup = Backup(1, new_timeline(5), BackupKind.FULL, 7, 5)
    saved = asyncio.run(archive.save(backup, source))
    place = (tmp_path / "archive" / saved.name).parent
    for folder in (place, place.parent, place.parent.parent, tmp_path / "archive"):
        (folder / "loop").symlink_to("loop")
        (folder / "up").symlink_to("..")
        (folder / "line\n").touch()
        (folder / os.fsdecode(b"\xfe")).touch()
        (folder / os.fsdecode(b"\xff")).mkdir()
        os.mkfifo(folder / f"{saved.last}")
    deep = place
    for _ in range(50):
        deep /= "deep"
    deep.mkdir(parents=True)
    assert asyncio.run(archive.clusters()) == [1]
    assert asyncio.run(look(archive, 1)).unsigned == [saved]
