"""Tests that a member detects that its WAL was rolled back, even without the usual evidence (such
as a database that is newer than the WAL)."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum.member.backend import Bucket
from kvorum.member.server.apply.meta_bucket import CONSISTENT_INDEX_KEY
from kvorum.member.server.repair.applied_index_file import AppliedIndexFile
from kvorum.member.server.repair.datadir_manifest import DataDirManifest
from kvorum.member.server.repair.service import ABSTAIN_SECONDS
from tests.e2e.corruption.corruption_helpers import (
    PAGE_BYTES,
    assert_same_data,
    find_pages_containing,
    make_value,
    overwrite_database_bytes,
    run_suggested_command,
    start_populated_cluster,
    wait_for_fatal_error,
)
from tests.harness.forkserver import run_cli_tool
from tests.harness.free_ports import free_port
from tests.harness.grpc_client import MEMBER_UPDATE, MOVE_LEADER, PUT, RANGE, STATUS
from tests.harness.member_process import MemberFactory, MemberProcess
from tests.harness.polling import wait_for
from tests.harness.process_cluster import (
    call_member,
    get_learner_flags,
    join_cluster,
    pause_members,
    sort_leader_first,
)
from tests.harness.wal_corruption import copy_sparse_directory


def zero_pages_containing(member: MemberProcess, text: bytes) -> None:
    for offset in find_pages_containing(member, text):
        overwrite_database_bytes(member, offset, bytes(PAGE_BYTES))


DATABASE_CORRUPTIONS: dict[str, Callable[[MemberProcess, bytes], object]] = {
    "missing": lambda member, _: member.database_path().unlink(),
    "empty": lambda member, _: os.truncate(member.database_path(), 0),
    "older": lambda member, older: member.database_path().write_bytes(older),
    "no meta pages": lambda member, _: overwrite_database_bytes(member, 0, bytes(2 * PAGE_BYTES)),
    "no applied index": lambda member, _: zero_pages_containing(member, CONSISTENT_INDEX_KEY),
}
"""Functions that corrupt a member's database. Each one takes the member and an older copy of its
database."""


def roll_back_wal(member: MemberProcess) -> bytes:
    """Write the key ``late``, and then roll the WAL back to before that write. Return a copy of the
    database as it was before the write."""
    start_populated_cluster([member])
    member.stop()
    [log] = member.wal_files()
    older_log, older_database = log.read_bytes(), member.database_path().read_bytes()
    call_member(member.start(), PUT, key=b"late")
    member.stop()
    log.write_bytes(older_log)
    (member.database_path().parent / "index.mdb").unlink(missing_ok=True)
    return older_database


@pytest.mark.parametrize("corruption", DATABASE_CORRUPTIONS)
def test_wal_rollback_is_reported_despite_corrupt_database(
    members: MemberFactory, kvorum: Path, corruption: str
) -> None:
    member = members(kvorum)
    DATABASE_CORRUPTIONS[corruption](member, roll_back_wal(member))
    for _ in range(2):  # a failed startup must not destroy the evidence
        member.spawn()
        message = wait_for_fatal_error(member)
        assert "The writes after the end of the log are lost" in message
    run_suggested_command(message)
    assert_same_data([member.start()])
    assert not call_member(member, RANGE, key=b"late").kvs


def test_rebuild_does_not_hide_wal_rollback(members: MemberFactory, kvorum: Path) -> None:
    member = members(kvorum)
    roll_back_wal(member)
    zero_pages_containing(member, make_value(7))
    member.spawn()
    assert "the log is damaged, too" in wait_for_fatal_error(member)


def test_rebuild_from_incomplete_wal_is_not_suggested(members: MemberFactory, kvorum: Path) -> None:
    member = members(kvorum)
    roll_back_wal(member)
    DataDirManifest(member.data_dir / "member").update(log_is_complete=False)
    os.truncate(member.database_path(), 0)
    member.spawn()
    assert "To continue, restore a backup" in wait_for_fatal_error(member)


def test_kvorumutl_detects_rollback_of_wal_and_database(
    members: MemberFactory, kvorum: Path
) -> None:
    member = members(kvorum)
    DATABASE_CORRUPTIONS["older"](member, roll_back_wal(member))
    assert "was applied" in run_cli_tool(["kvorumutl", "verify", str(member.data_dir)], {}).stdout
    migrated = run_cli_tool(
        ["kvorumutl", "migrate", "--to-etcd", f"--data-dir={member.data_dir}"], {}
    )
    assert "the database is older than" in migrated.stderr


def test_corrupt_applied_index_file_is_ignored(tmp_path: Path) -> None:
    file = AppliedIndexFile(str(tmp_path))
    file.write_index([(Bucket.META, {CONSISTENT_INDEX_KEY: (1234).to_bytes(8, "big")})])
    intact = file.path.read_bytes()
    assert file.read_index() == 1234
    for offset in range(len(intact)):
        flipped = (
            intact[:offset] + bytes([intact[offset] ^ 1 << bit]) + intact[offset + 1 :]
            for bit in range(8)
        )
        for content in (intact[:offset], *flipped):
            file.path.write_bytes(content)
            assert file.read_index() == 0


def test_rollback_is_detected_through_peer_with_changed_url(
    three_members: list[MemberProcess],
) -> None:
    """Only one peer still has the lost writes, and the rolled-back member does not know that peer's
    current URL."""
    rolled_back, up_to_date, lagging = sort_leader_first(three_members)
    lagging.stop()
    with pause_members(rolled_back):
        copy_sparse_directory(rolled_back.data_dir, rolled_back.directory / "older")
    id, up_to_date.peer_port = call_member(up_to_date, STATUS).header.member_id, free_port()
    call_member(rolled_back, MEMBER_UPDATE, ID=id, peerURLs=[up_to_date.peer_url])
    up_to_date.stop()
    # Prevent this member from starting an election. Its peers can then only learn its new URL when
    # it opens a stream to them.
    up_to_date.flags.append("--election-timeout=50000")
    up_to_date.start()
    call_member(sort_leader_first([rolled_back, up_to_date])[0], MOVE_LEADER, targetID=id)
    call_member(up_to_date, PUT, key=b"late")
    former_leader = call_member(rolled_back, STATUS).header.member_id
    call_member(up_to_date, MOVE_LEADER, targetID=former_leader)
    rolled_back.kill()
    copy_sparse_directory(rolled_back.directory / "older", rolled_back.data_dir)
    rolled_back.spawn()
    wait_for(lambda: f"but member {id:x} has received" in rolled_back.log_text(), "the detection")


def test_starting_members_delay_election_for_unreachable_peer(
    three_members: list[MemberProcess],
) -> None:
    for member in three_members:
        member.kill()
    started_at = time.monotonic()
    for member in three_members[:2]:
        member.flags += ["--heartbeat-interval=20", "--election-timeout=100"]
        member.spawn()
    three_members[0].wait_ready()
    assert time.monotonic() - started_at > ABSTAIN_SECONDS


def test_member_without_data_dir_rejoins_grown_cluster(
    three_members: list[MemberProcess], members: MemberFactory, kvorum: Path
) -> None:
    join_cluster(members(kvorum, name="later"), three_members, is_learner=True)
    before, victim = get_learner_flags(three_members[0]), three_members[1]
    victim.stop()
    shutil.rmtree(victim.data_dir)
    victim.flags.append("--initial-cluster-state=existing")
    victim.start(timeout=60)
    assert_same_data(three_members)
    assert get_learner_flags(three_members[0]) == before


def test_stale_manifest_does_not_hide_peers(three_members: list[MemberProcess]) -> None:
    victim = three_members[0]
    victim.stop()
    DataDirManifest(victim.data_dir / "member").update(peer_urls=[])
    shutil.rmtree(victim.wal_dir())
    victim.start(timeout=60)
    assert_same_data(three_members)


def test_recovery_advice_names_most_up_to_date_survivor(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = start_populated_cluster([members(kvorum, name=f"m{number}") for number in range(5)])
    *lost, first, second = sort_leader_first(cluster)
    lagging, current = sorted(
        (first, second), key=lambda peer: call_member(peer, STATUS).header.member_id
    )
    lagging.stop()
    call_member(current, PUT, key=b"acknowledged")
    for member in lost:
        member.kill()
    lagging.spawn()
    shutil.rmtree(lost[0].wal_dir())
    lost[0].spawn()
    assert f"restart {current.name} once with --force-new-cluster" in wait_for_fatal_error(lost[0])
