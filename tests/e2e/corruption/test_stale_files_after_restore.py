"""Tests that a member detects files left over from before a restore. These files contain the same
cluster and member IDs as the restored files, but a different history."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from harness.forkserver import run_cli_tool
from harness.grpc_client import PUT, RANGE, STATUS
from harness.member_process import MemberFactory, MemberProcess
from harness.operator_advice import (
    run_suggested_command,
    start_and_replace,
    wait_for_fatal_error,
    wait_for_lost_log,
)
from harness.polling import wait_for
from harness.process_cluster import (
    call_member,
    format_initial_cluster,
    move_leader,
    sort_leader_first,
    start_members,
)
from harness.wal_corruption import copy_sparse_directory
from tests.e2e.corruption.corruption_helpers import (
    KEY_COUNT,
    assert_same_data,
    get_doctor_findings,
    make_key,
    start_populated_cluster,
)


def back_up_and_restore_cluster(
    cluster: list[MemberProcess], abandoned_writes: int, *, skip: MemberProcess | None = None
) -> None:
    """Take a snapshot, write more data, and then restore each member from the snapshot using its
    usual flags.

    Each old data directory is renamed to ``former``. If ``skip`` is given, that member is paused
    instead of being restored.
    """
    backup = str(cluster[0].directory / "backup.db")
    save = ["kvorumctl", f"--endpoints={cluster[0].endpoint}", "snapshot", "save", backup]
    assert run_cli_tool(save, {}).code == 0
    for _ in range(abandoned_writes):
        call_member(cluster[0], PUT, key=b"abandoned")
    peers = format_initial_cluster(cluster)
    if skip is not None:
        skip.pause()
    for member in cluster:
        if member is skip:
            continue
        member.stop()
        member.data_dir.rename(member.directory / "former")
        flags = [
            f"--data-dir={member.data_dir}",
            f"--name={member.name}",
            f"--initial-cluster={peers}",
            f"--initial-advertise-peer-urls={member.peer_url}",
        ]
        assert run_cli_tool(["kvorumutl", "snapshot", "restore", backup, *flags], {}).code == 0


def advance_raft_term(cluster: list[MemberProcess]) -> None:
    for member in cluster * 2:
        call_member(member, PUT, key=b"padding")
        move_leader(cluster, member)
    assert_same_data(cluster)


def test_member_with_pre_restore_data_dir_is_rejected(three_members: list[MemberProcess]) -> None:
    back_up_and_restore_cluster(three_members, 10)
    start_members(three_members)
    call_member(three_members[0], PUT, key=make_key(KEY_COUNT))
    assert_same_data(three_members, KEY_COUNT + 1)
    victim = three_members[2]
    victim.stop()
    shutil.rmtree(victim.data_dir)
    (victim.directory / "former").rename(victim.data_dir)
    victim.spawn()
    assert "has files from before that" in wait_for_fatal_error(victim)
    shutil.rmtree(victim.data_dir)
    victim.flags.append("--initial-cluster-state=existing")
    start_and_replace(victim)
    assert_same_data(three_members, KEY_COUNT + 1)


@pytest.mark.parametrize(("file", "later_writes"), [("log", 5), ("database", 2 * KEY_COUNT)])
def test_single_pre_restore_file_is_rejected(
    members: MemberFactory, kvorum: Path, file: str, later_writes: int
) -> None:
    """The leftover file can be either the WAL or the database. In both cases, the WAL ends up ahead
    of the database, so the situation looks like an ordinary crash."""
    [member] = start_populated_cluster([members(kvorum)])
    back_up_and_restore_cluster([member], 10)
    member.start()
    for _ in range(later_writes):
        call_member(member, PUT, key=b"later")
    member.stop()
    path = member.database_path() if file == "database" else member.wal_files()[0]
    shutil.copy(member.directory / "former" / path.relative_to(member.data_dir), path)
    member.spawn()
    message = wait_for_lost_log(member)
    assert "is not the one that the database has applied" in message
    assert "To continue, restore a backup" in message
    run_suggested_command(message.replace("BACKUP", str(member.directory / "backup.db")))
    assert_same_data([member.start()])


def test_pre_restore_wal_is_not_replayed_onto_backup(members: MemberFactory, kvorum: Path) -> None:
    """This can happen if the operator restores a backup without passing the member's --wal-dir,
    which leaves the old WAL in place."""
    [member] = start_populated_cluster([members(kvorum)])
    back_up_and_restore_cluster([member], 10)
    [log] = member.wal_files()
    shutil.copy(member.directory / "former" / log.relative_to(member.data_dir), log)
    member.spawn()
    assert "the log is from before that" in wait_for_lost_log(member)


def test_pre_restore_wal_is_not_used_with_fetched_database(
    three_members: list[MemberProcess],
) -> None:
    """The log from before the restore is longer and has a higher term, so a member with that log
    would normally win an election."""
    advance_raft_term(three_members)
    back_up_and_restore_cluster(three_members, 10)
    start_members(three_members)
    call_member(three_members[0], PUT, key=b"abandoned", value=b"acknowledged")
    assert_same_data(three_members)
    *others, victim = sort_leader_first(three_members)
    victim.stop()
    copy_sparse_directory(victim.directory / "former", victim.data_dir)
    victim.database_path().unlink()
    victim.spawn()
    assert "Some members could not help" in wait_for_fatal_error(victim)
    for member in others:
        assert call_member(member, RANGE, key=b"abandoned").kvs[0].value == b"acknowledged"


def test_pre_restore_database_is_not_mistaken_for_truncated_wal(
    members: MemberFactory, kvorum: Path
) -> None:
    """The member must not print the advice for a truncated WAL. That advice says that only 100 ms
    of writes will be lost, but following it here would undo the restore."""
    [member] = start_populated_cluster([members(kvorum)])
    back_up_and_restore_cluster([member], 10)
    call_member(member.start(), PUT, key=b"later")
    member.stop()
    shutil.copy(member.directory / "former/member/snap/kvorum.mdb", member.database_path())
    member.spawn()
    assert "began with different requests" in wait_for_lost_log(member)


def test_pre_restore_member_does_not_win_first_election(three_members: list[MemberProcess]) -> None:
    stale, *restored = sort_leader_first(three_members)
    back_up_and_restore_cluster([*restored, stale], 10)
    copy_sparse_directory(stale.directory / "former", stale.data_dir)
    restored[0].clear_log()
    restored[0].spawn()
    wait_for(lambda: "serving peer traffic" in restored[0].log_text(), "the first start")
    stale.spawn()
    assert "has files from before that" in wait_for_fatal_error(stale)
    restored[1].start()
    assert not call_member(restored[1], RANGE, key=b"abandoned").kvs


def test_member_unreachable_during_restore_is_rejected(three_members: list[MemberProcess]) -> None:
    advance_raft_term(three_members)
    leader, follower, stale = sort_leader_first(three_members)
    back_up_and_restore_cluster([follower, leader, stale], 10, skip=stale)
    start_members([leader, follower])
    revision = call_member(leader, PUT, key=b"later").header.revision
    stale.resume()
    wait_for(lambda: "a member with another history" in leader.log_text(), "the rejection")
    wait_for(lambda: "is starting a new election" in stale.log_text()[-20_000:], "a campaign")
    assert call_member(leader, STATUS).header.revision == revision
    assert call_member(leader, STATUS).raftTerm < call_member(stale, STATUS).raftTerm
    wait_for(lambda: ("former-member", leader.name) in get_doctor_findings([leader]), "a finding")
    # The former member neither raises the alarm, nor keeps a restored one from starting.
    follower.stop()
    call_member(follower.start(), PUT, key=b"later")
    assert not any("different data" in member.log_text() for member in (leader, follower))


def test_member_started_without_data_is_not_repair_source(
    three_members: list[MemberProcess],
) -> None:
    """A member that starts with no data could be mistaken for a restored member, because their logs
    begin with the same entries."""
    victim, empty, _ = three_members
    back_up_and_restore_cluster(three_members, 0)
    start_members(three_members)
    for member in three_members:
        member.stop()
    shutil.rmtree(empty.data_dir)
    victim.database_path().unlink()
    empty.spawn()
    victim.spawn()
    wait_for(lambda: "it has never had a leader" in victim.log_text(), "the refusal")
    assert "replaced the damaged database" not in victim.log_text()


def test_member_started_without_data_does_not_stop_restored_members(
    three_members: list[MemberProcess],
) -> None:
    empty, *healthy = three_members
    back_up_and_restore_cluster(three_members, 0)
    start_members(three_members)
    for member in three_members:
        member.stop()
    shutil.rmtree(empty.data_dir)
    empty.clear_log()
    empty.spawn()
    wait_for(lambda: "serving peer traffic" in empty.log_text(), "the empty member")
    start_members(healthy)
    assert "--initial-cluster-state=existing" in wait_for_fatal_error(empty)
    assert_same_data(healthy)
