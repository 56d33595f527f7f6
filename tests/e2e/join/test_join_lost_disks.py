"""When instances of ``embed.join`` restore their backups, and from what data they start."""

from __future__ import annotations

import shutil
from pathlib import Path

from harness.named_machines import Lan
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._member.backend import DB_FILE_NAME, Bucket
from tests.e2e.join.moves import create_on_lan, create_on_loopback
from tests.e2e.up.bad_year import back_up_now
from tests.e2e.up.writer_processes import (
    CLUSTER_SECRET,
    TIMEOUT_SECONDS,
    WriterAppProcess,
    WriterFactory,
    kill_all,
    read_ack_times,
    start_all,
)

NEW_SECRET = "another-secret-just-as-guessable"
RESTORED = "restored the state"


def start_and_back_up(writers: list[WriterAppProcess]) -> set[str]:
    """Return keys that are in the backup."""
    start_all(writers)
    written = set(read_ack_times(writers))
    writers[0].call(back_up_now, writers[0].member_dir)
    return written


def lose_majority(writers: list[WriterAppProcess]) -> None:
    """Empty all instances but the first, and wait until they have learned of its cluster."""
    kill_all(writers[1:])
    for writer in writers[1:]:
        writer.delete_data()
        writer.start()
    for writer in writers[1:]:
        writer.wait_for_line(f".*`kvorumctl recover` on {writers[0].address}")


def get_database_path(writer: WriterAppProcess) -> Path:
    return Path(writer.member_dir.data_dir, "member/snap", DB_FILE_NAME)


def read_buckets(writer: WriterAppProcess, *buckets: Bucket) -> list[dict[bytes, bytes]]:
    with open_database_readonly(get_database_path(writer), TIMEOUT_SECONDS) as database:
        return [database.read_bucket(bucket) for bucket in buckets]


def test_staggered_loss_restores_and_old_volume_keeps_its_data(
    writer_factory: WriterFactory, archive_settings: dict[str, str]
) -> None:
    last, *others = writers = create_on_loopback(writer_factory, **archive_settings)
    written = start_and_back_up(writers)
    lose_majority(writers)
    kill_all([last])
    [old_records] = read_buckets(last, Bucket.KEY)
    assert old_records
    old_volume = shutil.move(last.member_dir.path, f"{last.member_dir.path}.old")
    for writer in others:
        writer.wait_for_line(f".*{last.address} is not responding")
        assert RESTORED not in writer.output
    last.start()
    for writer in writers:
        assert written <= writer.fetch_keys()

    kill_all([last])
    last.delete_data()
    shutil.move(old_volume, last.member_dir.path)
    acknowledged = read_ack_times([last])
    last.start()
    last.wait_for_line(".*without this instance")
    assert written <= others[0].fetch_keys()
    kill_all([last])
    assert read_ack_times([last]) == acknowledged
    assert old_records.items() <= read_buckets(last, Bucket.KEY)[0].items()


def test_damaged_database_prevents_restore(
    writer_factory: WriterFactory, archive_settings: dict[str, str]
) -> None:
    last, *others = writers = create_on_loopback(writer_factory, **archive_settings)
    written = start_and_back_up(writers)
    lose_majority(writers)
    kill_all([last])
    shutil.rmtree(f"{last.member_dir.data_dir}/member/wal")
    database = get_database_path(last)
    database.write_bytes(damaged := bytes(8192) + database.read_bytes()[8192:])
    last.start()
    for writer in others:
        writer.wait_for_line(f".*{last.address} has data, but cannot start")
    assert not any(RESTORED in writer.output for writer in writers)
    assert database.read_bytes() == damaged

    kill_all([last])
    last.delete_data()
    last.start()
    assert written <= last.fetch_keys()


def test_restore_during_change_of_secret_gives_identical_data(
    lan: Lan, writer_factory: WriterFactory, archive_settings: dict[str, str]
) -> None:
    writers = create_on_lan(writer_factory, lan, fallback_secrets=[NEW_SECRET], **archive_settings)
    written = start_and_back_up(writers)
    kill_all(writers)
    writers[0].secret, writers[0].settings["fallback_secrets"] = NEW_SECRET, [CLUSTER_SECRET]
    for writer in writers:
        # Without a leader, no later write can hide a difference between the restored databases.
        writer.machine.run("ip rule add dport 2380 prohibit")
        writer.delete_data()
        writer.start()
    for writer in writers:
        writer.wait_for_text(RESTORED)
    kill_all(writers)
    buckets = Bucket.AUTH, Bucket.AUTH_USERS, Bucket.AUTH_ROLES
    first, second, third = (read_buckets(writer, *buckets) for writer in writers)
    assert all(first)
    assert first == second == third

    for writer in writers:
        writer.machine.run("ip rule delete dport 2380 prohibit")
        writer.start()
    for writer in writers:
        assert written <= writer.fetch_keys()
