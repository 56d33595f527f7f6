"""Files from before a restore have the same IDs as the restored ones, but another history."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.e2e.corruption.clusters import MANY, agree, filled_cluster, key, refusal, run_advice
from tests.harness.cluster import call, initial_cluster, leader_first, move_leader, start_all
from tests.harness.forked import run_tool
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import PUT, RANGE, STATUS
from tests.harness.wait import wait_for
from tests.harness.wal_damage import copy_folder


def restore_all(cluster: list[Member], abandoned_writes: int, *, but: Member | None = None) -> None:
    """Restore the members with their usual flags. Their former directories become ``former``.
    The member ``but`` is suspended instead."""
    backup = str(cluster[0].folder / "backup.db")
    save = ["kvorumctl", f"--endpoints={cluster[0].endpoint}", "snapshot", "save", backup]
    assert run_tool(save, {}).code == 0
    for _ in range(abandoned_writes):
        call(cluster[0], PUT, key=b"abandoned")
    peers = initial_cluster(cluster)
    if but is not None:
        but.pause()
    for member in cluster:
        if member is but:
            continue
        member.stop()
        member.data_dir.rename(member.folder / "former")
        flags = [
            f"--data-dir={member.data_dir}",
            f"--name={member.name}",
            f"--initial-cluster={peers}",
            f"--initial-advertise-peer-urls={member.peer_url}",
        ]
        assert run_tool(["kvorumutl", "snapshot", "restore", backup, *flags], {}).code == 0


def raise_term(cluster: list[Member]) -> None:
    for member in cluster * 2:
        call(member, PUT, key=b"padding")
        move_leader(cluster, member)
    agree(cluster)


def test_a_member_from_before_the_restore_does_not_take_part(three: list[Member]) -> None:
    restore_all(three, 10)
    start_all(three)
    call(three[0], PUT, key=key(MANY))
    agree(three, MANY + 1)
    victim = three[2]
    victim.stop()
    shutil.rmtree(victim.data_dir)
    (victim.folder / "former").rename(victim.data_dir)
    victim.spawn()
    assert "has files from before that" in refusal(victim)
    shutil.rmtree(victim.data_dir)
    victim.flags.append("--initial-cluster-state=existing")
    victim.start(timeout=60)
    agree(three, MANY + 1)


@pytest.mark.parametrize(("file", "later_writes"), [("log", 5), ("database", 2 * MANY)])
def test_one_file_from_before_the_restore_is_refused(
    members: MemberFactory, kvorum: Path, file: str, later_writes: int
) -> None:
    """In both cases, the log is longer than the database, as after a crash."""
    [member] = filled_cluster([members(kvorum)])
    restore_all([member], 10)
    member.start()
    for _ in range(later_writes):
        call(member, PUT, key=b"later")
    member.stop()
    path = member.database() if file == "database" else member.wal_files()[0]
    shutil.copy(member.folder / "former" / path.relative_to(member.data_dir), path)
    member.spawn()
    explanation = refusal(member)
    assert "is not the one that the database has applied" in explanation
    assert "To continue, restore a backup" in explanation


def test_the_former_log_is_not_replayed_on_a_backup(members: MemberFactory, kvorum: Path) -> None:
    """This is also what a restore without the member's --wal-dir leads to."""
    [member] = filled_cluster([members(kvorum)])
    restore_all([member], 10)
    [log] = member.wal_files()
    shutil.copy(member.folder / "former" / log.relative_to(member.data_dir), log)
    member.spawn()
    assert "the log is from before that" in refusal(member)


@pytest.mark.parametrize("can_rebuild", [True, False])
def test_the_former_log_does_not_continue_a_fetched_database(
    three: list[Member], can_rebuild: bool
) -> None:
    """The former log is longer and has a higher term, so it would win an election."""
    raise_term(three)
    restore_all(three, 10)
    start_all(three)
    call(three[0], PUT, key=b"abandoned", value=b"acknowledged")
    agree(three)
    *others, victim = leader_first(three)
    victim.stop()
    copy_folder(victim.folder / "former", victim.data_dir)
    victim.database().unlink()
    if not can_rebuild:
        (victim.data_dir / "member" / "manifest").unlink()
    victim.spawn()
    reason = "has files from before that" if can_rebuild else "No other member could help"
    assert reason in refusal(victim)
    for member in others:
        assert call(member, RANGE, key=b"abandoned").kvs[0].value == b"acknowledged"


def test_the_former_manifest_does_not_allow_a_rebuild(members: MemberFactory, kvorum: Path) -> None:
    [member] = filled_cluster([members(kvorum)])
    restore_all([member], 0)
    member.start().stop()
    shutil.copy(member.folder / "former/member/manifest", member.data_dir / "member/manifest")
    member.database().unlink()
    member.spawn()
    run_advice(refusal(member).replace("BACKUP", str(member.folder / "backup.db")))
    agree([member.start()])


def test_the_former_database_is_not_taken_for_a_truncated_log(
    members: MemberFactory, kvorum: Path
) -> None:
    """The advice for that would undo the restore, and claim to lose only the last 100 ms."""
    [member] = filled_cluster([members(kvorum)])
    restore_all([member], 10)
    call(member.start(), PUT, key=b"later")
    member.stop()
    shutil.copy(member.folder / "former/member/snap/kvorum.mdb", member.database())
    member.spawn()
    assert "began with different requests" in refusal(member)


def test_a_former_member_does_not_win_the_first_election(three: list[Member]) -> None:
    former, *restored = leader_first(three)
    restore_all([*restored, former], 10)
    copy_folder(former.folder / "former", former.data_dir)
    restored[0].clear_log()
    restored[0].spawn()
    wait_for(lambda: "serving peer traffic" in restored[0].log_text(), "the first start")
    former.spawn()
    assert "has files from before that" in refusal(former)
    restored[1].start()
    assert not call(restored[1], RANGE, key=b"abandoned").kvs


def test_a_member_that_was_unreachable_during_the_restore_is_kept_out(three: list[Member]) -> None:
    raise_term(three)
    leader, follower, former = leader_first(three)
    restore_all([follower, leader, former], 10, but=former)
    start_all([leader, follower])
    revision = call(leader, PUT, key=b"later").header.revision
    former.resume()
    wait_for(lambda: "a member with another history" in leader.log_text(), "the rejection")
    wait_for(lambda: "is starting a new election" in former.log_text()[-20_000:], "a campaign")
    assert call(leader, STATUS).header.revision == revision
    assert call(leader, STATUS).raftTerm < call(former, STATUS).raftTerm


def test_a_member_that_has_started_empty_is_no_source(three: list[Member]) -> None:
    """Its log begins with the same entries as that of a restore."""
    damaged, empty, _ = three
    restore_all(three, 0)
    start_all(three)
    for member in three:
        member.stop()
    shutil.rmtree(empty.data_dir)
    damaged.database().unlink()
    empty.spawn()
    damaged.spawn()
    wait_for(lambda: "it has never had a leader" in damaged.log_text(), "the refusal")
    assert "replaced the damaged database" not in damaged.log_text()


def test_a_member_that_has_started_empty_does_not_stop_the_restored_ones(
    three: list[Member],
) -> None:
    empty, *healthy = three
    restore_all(three, 0)
    start_all(three)
    for member in three:
        member.stop()
    shutil.rmtree(empty.data_dir)
    empty.clear_log()
    empty.spawn()
    wait_for(lambda: "serving peer traffic" in empty.log_text(), "the empty member")
    start_all(healthy)
    assert "--initial-cluster-state=existing" in refusal(empty)
    agree(healthy)
