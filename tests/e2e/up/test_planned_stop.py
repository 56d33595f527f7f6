"""Planned stops of ``embed.join`` and ``kvorum up`` on machines without durable disks."""

from __future__ import annotations

import signal
from functools import partial
from pathlib import Path

import pytest

from harness.s3_server import ProxiedS3Bucket
from harness.simulated_hosts import SimulatedHostFactory
from kvorum import embed
from kvorum._hosting.assembly.member import FINAL_BACKUP_SECONDS
from kvorum._hosting.attachment.ipc import HANDOVER_SECONDS, STOP_TIMEOUT_SECONDS
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.up.bad_year import back_up_now
from tests.e2e.up.writer_processes import (
    CLUSTER_SECRET,
    TIMEOUT_SECONDS,
    WriterFactory,
    allocate_addresses,
    find_child_pids,
    read_ack_times,
    send_signal,
    start_all,
)
from tests.integration.operations.backup.archive_fixture import ArchiveFixture


def test_longest_stop_fits_the_grace_period_of_kubernetes() -> None:
    assert FINAL_BACKUP_SECONDS < STOP_TIMEOUT_SECONDS
    assert HANDOVER_SECONDS + STOP_TIMEOUT_SECONDS < 30


def test_instances_that_stop_at_once_lose_nothing(
    writer_factory: WriterFactory, tmp_path: Path
) -> None:
    """The first stop follows the creation. The second signals every process, as systemd does."""
    addresses = allocate_addresses(3)
    archive = dict.fromkeys(("backup_to", "restore_from"), f"file://{tmp_path}/archive")
    (tmp_path / "archive").mkdir()
    writers = [writer_factory(instances=addresses, address=one, **archive) for one in addresses]
    start_all(writers)
    for signals_all in (False, True):
        pids = [writer.pids[0] for writer in writers]
        if signals_all:
            back_up_now(writers[0].member_dir)
            writers[0].wait_for_write()
            members = [writer.pids[1] for writer in writers]
            pids += [*members, *(pid for member in members for pid in find_child_pids(member))]
        send_signal(pids, signal.SIGTERM)
        for writer in writers:
            assert writer.process is not None
            assert writer.process.wait(TIMEOUT_SECONDS) == 0
            assert "without backing up" not in writer.output
            writer.delete_data()
        written = set(read_ack_times(writers))
        start_all(writers)
        for writer in writers:
            assert written <= writer.fetch_keys()


def test_close_saves_the_writes_while_another_process_uses_the_member(
    s3_bucket: ProxiedS3Bucket, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """That may be a child, which ends with the application's container."""
    options = {"secret": CLUSTER_SECRET, "members": 1, "backup_to": s3_bucket.url}
    join = partial(embed.join, allocate_addresses(1), data_dir=tmp_path / "node", **options)
    with join():
        with join() as db:
            revision = db.put("key", "")
        assert ArchiveFixture(tmp_path, s3_bucket.url).restore_keys()[0] == revision
        s3_bucket.proxy.is_down = True
        with join() as db:
            revision = db.put("key", "")
        assert f"without a complete backup of its writes up to revision {revision}" in caplog.text
        s3_bucket.proxy.clear_faults()


def test_application_logs_what_a_hanging_archive_lacks(
    s3_bucket: ProxiedS3Bucket, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    member_dir = MemberDir(str(tmp_path / "node"))
    options = {"secret": CLUSTER_SECRET, "members": 1, "backup_to": s3_bucket.url}
    with embed.join(allocate_addresses(1), data_dir=member_dir.path, **options) as db:
        back_up_now(member_dir)
        s3_bucket.proxy.silence_connections()
        s3_bucket.proxy.request_delay = TIMEOUT_SECONDS
        unsaved = f"revisions {db.put('a', '')} to {db.put('b', '')}: the upload did not finish"
    assert [record.name for record in caplog.records if unsaved in record.message] == [
        "kvorum.join"
    ]
    assert unsaved in Path(member_dir.log_file).read_text()


def test_up_saves_its_last_writes_or_says_that_it_cannot(
    machines: SimulatedHostFactory, tmp_path: Path
) -> None:
    archive = tmp_path / "archive"
    old, new = machines("old"), machines("new")
    old.up("--backup-to", archive.as_uri())
    with old.make_client() as db:
        db.put("key", "value")
    old.stop(signal.SIGINT)
    assert "without backing up" not in old.output

    new.up("--restore-from", archive.as_uri(), "--backup-to", archive.as_uri())
    new.run_ctl("backup", "list")  # waits for the sidecar, which would create the directory
    archive.rename(tmp_path / "unmounted")
    with new.make_client() as db:
        assert db.get("key", default="").text == "value"
        revision = db.put("key", "")
    new.stop()
    assert f"to {revision}: {archive.as_uri()}" in new.output
