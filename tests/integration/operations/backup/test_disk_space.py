"""Tests for the disk space and memory that backups and restores need."""

from __future__ import annotations

import asyncio
import os
import shutil
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from harness.embedded_member import async_test, run_member_with_config
from kvorum._member.backend import Bucket
from kvorum._member.mvcc.offline_reader import hash_at_revision
from kvorum._member.snap.bolt_backend_reader import BoltView
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._operations.backup import checker, download, scheduler
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.compressed_bolt import CompressedBoltFile, convert_to_blocks
from kvorum._operations.backup.compression_encryption import open_compressed_writer
from kvorum._operations.backup.download import BackupDownloader
from kvorum._operations.backup.errors import DiskSpaceError
from kvorum._operations.backup.merged_view import ViewScope
from kvorum._operations.backup.verify import download_and_hash
from tests.integration.operations.backup.archive_fixture import ArchiveFixture
from tests.integration.operations.backup.synthetic_history import SyntheticHistory
from tests.integration.operations.backup.test_archive_summary import load_timeline
from tests.integration.operations.sidecar.backup.test_scheduler import (
    get_backup_report,
    make_backup_config,
    wait_for_backup,
    wait_for_report,
)


def measure_files(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def limit_disk(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    monkeypatch.setattr(
        shutil, "disk_usage", lambda path: SimpleNamespace(free=size - measure_files(path))
    )


def test_long_history_is_restored_on_small_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    storage, history = ArchiveFixture(tmp_path), SyntheticHistory(seed, revisions=1500)
    storage.save_history(history, (5,), 30)
    timeline, archived = load_timeline(storage), measure_files(storage.directory)
    monkeypatch.setattr(download, "BATCH_BYTES", 100_000)
    limit_disk(monkeypatch, archived // 4)
    spy = Mock(wraps=storage.archive.download)
    monkeypatch.setattr(storage.archive, "download", spy)
    loader = BackupDownloader(storage.archive, storage.work_dir, keep_free_space=True)
    with loader.open_merged_view(timeline, ViewScope(1500, 1500)) as view:
        records = [record for _, record in chain.from_iterable(view.chunks(Bucket.KEY, 9))]
    assert sorted(records) == sorted(history.states[-1].values())
    sizes = [call.args[0].size for call in spy.call_args_list]
    assert 0 < sum(sizes) < 1.2 * archived  # outdated changes are not downloaded again
    limit_disk(monkeypatch, archived // 100)
    with pytest.raises(DiskSpaceError):
        download_and_hash(loader, timeline, 1500, 1500)


def test_leaving_out_compacted_records_keeps_the_hash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    storage, history = ArchiveFixture(tmp_path), SyntheticHistory(seed)
    for step in (7, 11):
        storage.save_history(history, (9,), step)
    monkeypatch.setattr(download, "BATCH_BYTES", 50_000)
    timeline, loader = load_timeline(storage), BackupDownloader(storage.archive, storage.work_dir)
    with loader.open_merged_view(timeline, ViewScope(60, 0)) as view:
        assert list(chain.from_iterable(view.chunks(Bucket.KEY, 9))) == history.items
        hashes = {rev: hash_at_revision(view, 60, rev).hash for rev in (-1, 5, 9, 30, 33, 60)}
    assert {rev: download_and_hash(loader, timeline, 60, rev) for rev in hashes} == hashes


def test_full_backup_stays_compressed_and_is_read_in_small_chunks(tmp_path: Path) -> None:
    plain, full, blocks = (tmp_path / name for name in ("plain", "full", "blocks"))
    items = [(b"%02d" % number, os.urandom(100) * 2000) for number in range(40)]
    write_bolt_file(plain, {b"key": [items]})
    with open_compressed_writer(full) as writer:
        writer.write(plain.read_bytes())
    convert_to_blocks(full, blocks, lambda *_: None)
    assert blocks.stat().st_size < plain.stat().st_size / 10
    with CompressedBoltFile(blocks) as file:
        chunks = list(BoltView(file).chunks(Bucket.KEY, 2000))
    assert list(chain.from_iterable(chunks)) == items
    assert max(map(len, chunks)) <= 10

    with open_compressed_writer(full) as writer:
        writer.write(plain.read_bytes() + bytes(32))
    with pytest.raises(ValueError, match="does not match the SHA-256"):
        convert_to_blocks(full, blocks, lambda *_: None)


def test_backup_leaves_headroom_in_proportion_to_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(megabytes: int) -> None:
        with open_compressed_writer(tmp_path / "full") as file:
            for _ in range(megabytes):
                file.write(os.urandom(1 << 20))

    limit_disk(monkeypatch, 10 << 20)
    write(7)
    with pytest.raises(DiskSpaceError, match="not enough disk space"):
        write(9)
    assert not measure_files(tmp_path)


@pytest.mark.realtime
@async_test
async def test_small_disk_limits_the_backlog_and_is_not_reported_as_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "POLL_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(
        checker, "verify_in_subprocess", AsyncMock(side_effect=DiskSpaceError("full"))
    )
    storage = ArchiveFixture(tmp_path)
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        await wait_for_backup(member)
        await wait_for_report(member, lambda report: "test: full" in report.errors)
        assert not (await get_backup_report(member)).damage
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=500_000))
        with monkeypatch.context() as outage:
            outage.setattr(Archive, "upload_and_verify", AsyncMock(side_effect=OSError))
            await client.put(b"a", os.urandom(100_000))
            await wait_for_report(member, lambda report: report.waiting > 100_000)
            await client.put(b"b", os.urandom(100_000))
            await asyncio.sleep(0.3)
            assert (await get_backup_report(member)).waiting < 200_000
        await wait_for_backup(member)
        assert list((await storage.restore())[1]) == [b"a", b"b"]
