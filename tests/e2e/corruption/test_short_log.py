"""A member whose log was rolled back must notice, also if the usual evidence is missing."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum.member.backend import Bucket
from kvorum.member.server.apply.meta import CONSISTENT_INDEX
from kvorum.member.server.repair.applied_file import AppliedFile
from kvorum.member.server.repair.manifest import Manifest
from kvorum.member.server.repair.service import ABSTAIN_SECONDS
from tests.e2e.corruption.clusters import (
    PAGE,
    agree,
    filled_cluster,
    overwrite,
    pages_with,
    refusal,
    run_advice,
    value,
)
from tests.harness.cluster import call, join, leader_first, paused, roles
from tests.harness.forked import run_tool
from tests.harness.member import Member, MemberFactory
from tests.harness.ports import free_port
from tests.harness.rpc import MEMBER_UPDATE, MOVE_LEADER, PUT, RANGE, STATUS
from tests.harness.wait import wait_for
from tests.harness.wal_damage import copy_folder


def zero_pages(member: Member, text: bytes) -> None:
    for at in pages_with(member, text):
        overwrite(member, at, bytes(PAGE))


DAMAGE: dict[str, Callable[[Member, bytes], object]] = {
    "missing": lambda member, _: member.database().unlink(),
    "empty": lambda member, _: os.truncate(member.database(), 0),
    "older": lambda member, older: member.database().write_bytes(older),
    "no meta pages": lambda member, _: overwrite(member, 0, bytes(2 * PAGE)),
    "no applied index": lambda member, _: zero_pages(member, CONSISTENT_INDEX),
}
"""What can happen to a database, given an older copy of it."""


def roll_back_log(member: Member) -> bytes:
    """Make a member's log forget the key ``late``. Return the database from before that write."""
    filled_cluster([member])
    member.stop()
    [log] = member.wal_files()
    older_log, older_database = log.read_bytes(), member.database().read_bytes()
    call(member.start(), PUT, key=b"late")
    member.stop()
    log.write_bytes(older_log)
    (member.database().parent / "index.mdb").unlink(missing_ok=True)
    return older_database


@pytest.mark.parametrize("damage", DAMAGE)
def test_the_loss_is_reported_although_the_database_cannot_show_it(
    members: MemberFactory, kvorum: Path, damage: str
) -> None:
    member = members(kvorum)
    DAMAGE[damage](member, roll_back_log(member))
    for _ in range(2):  # a refused start must not destroy the evidence
        member.spawn()
        explanation = refusal(member)
        assert "The writes after the end of the log are lost" in explanation
    run_advice(explanation)
    agree([member.start()])
    assert not call(member, RANGE, key=b"late").kvs


def test_a_rebuild_does_not_hide_a_short_log(members: MemberFactory, kvorum: Path) -> None:
    member = members(kvorum)
    roll_back_log(member)
    zero_pages(member, value(7))
    member.spawn()
    assert "the log is damaged, too" in refusal(member)


def test_an_incomplete_log_is_not_suggested(members: MemberFactory, kvorum: Path) -> None:
    member = members(kvorum)
    roll_back_log(member)
    Manifest(member.data_dir / "member").update(log_is_complete=False)
    os.truncate(member.database(), 0)
    member.spawn()
    assert "To continue, restore a backup" in refusal(member)


def test_the_tools_notice_that_both_files_were_rolled_back(
    members: MemberFactory, kvorum: Path
) -> None:
    member = members(kvorum)
    DAMAGE["older"](member, roll_back_log(member))
    assert "was applied" in run_tool(["kvorumutl", "verify", str(member.data_dir)], {}).out
    migrated = run_tool(["kvorumutl", "migrate", "--to-etcd", f"--data-dir={member.data_dir}"], {})
    assert "the database is older than" in migrated.errors


def test_a_damaged_applied_file_is_ignored(tmp_path: Path) -> None:
    file = AppliedFile(str(tmp_path))
    file.record([(Bucket.META, {CONSISTENT_INDEX: (1234).to_bytes(8, "big")})])
    intact = file.path.read_bytes()
    assert file.read() == 1234
    for at in range(len(intact)):
        flipped = (
            intact[:at] + bytes([intact[at] ^ 1 << bit]) + intact[at + 1 :] for bit in range(8)
        )
        for content in (intact[:at], *flipped):
            file.path.write_bytes(content)
            assert file.read() == 0


def test_a_member_asks_a_witness_that_has_moved(three: list[Member]) -> None:
    """Its own member list has the former URL of the only member that knows of the lost writes."""
    rolled_back, witness, behind = leader_first(three)
    behind.stop()
    with paused(rolled_back):
        copy_folder(rolled_back.data_dir, rolled_back.folder / "older")
    id, witness.peer_port = call(witness, STATUS).header.member_id, free_port()
    call(rolled_back, MEMBER_UPDATE, ID=id, peerURLs=[witness.peer_url])
    witness.stop()
    # As a follower that does not campaign, it only reveals its URL when it opens a stream.
    witness.flags.append("--election-timeout=50000")
    witness.start()
    call(leader_first([rolled_back, witness])[0], MOVE_LEADER, targetID=id)
    call(witness, PUT, key=b"late")
    former_leader = call(rolled_back, STATUS).header.member_id
    call(witness, MOVE_LEADER, targetID=former_leader)
    rolled_back.kill()
    copy_folder(rolled_back.folder / "older", rolled_back.data_dir)
    rolled_back.spawn()
    wait_for(lambda: f"but member {id:x} has received" in rolled_back.log_text(), "the detection")


def test_starting_members_give_a_silent_one_time_to_connect(three: list[Member]) -> None:
    for member in three:
        member.kill()
    began = time.monotonic()
    for member in three[:2]:
        member.flags += ["--heartbeat-interval=20", "--election-timeout=100"]
        member.spawn()
    three[0].wait_ready()
    assert time.monotonic() - began > ABSTAIN_SECONDS


def test_a_member_without_its_directory_rejoins_a_cluster_that_has_grown(
    three: list[Member], members: MemberFactory, kvorum: Path
) -> None:
    join(members(kvorum, name="later"), three, is_learner=True)
    before, victim = roles(three[0]), three[1]
    victim.stop()
    shutil.rmtree(victim.data_dir)
    victim.flags.append("--initial-cluster-state=existing")
    victim.start(timeout=60)
    agree(three)
    assert roles(three[0]) == before


def test_an_earlier_manifest_does_not_hide_the_other_members(three: list[Member]) -> None:
    victim = three[0]
    victim.stop()
    Manifest(victim.data_dir / "member").update(peer_urls=[])
    shutil.rmtree(victim.wal_dir())
    victim.start(timeout=60)
    agree(three)


def test_the_survivor_with_the_most_writes_is_suggested(
    members: MemberFactory, kvorum: Path
) -> None:
    five = filled_cluster([members(kvorum, name=f"m{number}") for number in range(5)])
    *lost, one, other = leader_first(five)
    behind, current = sorted((one, other), key=lambda each: call(each, STATUS).header.member_id)
    behind.stop()
    call(current, PUT, key=b"acknowledged")
    for member in lost:
        member.kill()
    behind.spawn()
    shutil.rmtree(lost[0].wal_dir())
    lost[0].spawn()
    assert f"restart {current.name} once with --force-new-cluster" in refusal(lost[0])
