"""Files from before a restore have the same IDs as the restored ones, but another history."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from corruption.clusters import MANY, agree, call, filled_cluster, key, refusal
from support.forked import run_tool
from support.member import Member, MemberFactory, start_all
from support.rpc import PUT


def restore_all(cluster: list[Member], abandoned_writes: int) -> None:
    """Restore the members with their usual flags. Their former directories become ``former``."""
    backup = str(cluster[0].folder / "backup.db")
    save = ["kvorumctl", f"--endpoints={cluster[0].endpoint}", "snapshot", "save", backup]
    assert run_tool(save, {}).code == 0
    for _ in range(abandoned_writes):
        call(cluster[0], PUT, key=b"abandoned")
    peers = ",".join(f"{one.name}={one.peer_url}" for one in cluster)
    for member in cluster:
        member.stop()
        member.data_dir.rename(member.folder / "former")
        flags = [
            f"--data-dir={member.data_dir}",
            f"--name={member.name}",
            f"--initial-cluster={peers}",
            f"--initial-advertise-peer-urls={member.peer_url}",
        ]
        assert run_tool(["kvorumutl", "snapshot", "restore", backup, *flags], {}).code == 0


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
