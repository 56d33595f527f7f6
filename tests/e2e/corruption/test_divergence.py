"""Members whose data differs although all checksums are valid."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import lmdb
import pytest

from kvorum.common.pb import authpb
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.backend import Backend, Bucket
from kvorum.member.mvcc.revision import rev_key
from kvorum.member.server.repair.manifest import Manifest
from tests.e2e.corruption.clusters import (
    MANY,
    agree,
    fill,
    filled_cluster,
    findings,
    if_value,
    key,
    value,
)
from tests.harness.binaries import Binaries
from tests.harness.cluster import call, leader_first, paused, start_all
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import (
    ALARM,
    COMPACT,
    LEASE_GRANT,
    MEMBER_LIST,
    MOVE_LEADER,
    PUT,
    RANGE,
    STATUS,
    TXN,
    Client,
    RpcFailed,
    rpc_of,
)
from tests.harness.wait import wait_for
from tests.harness.wal_damage import copy_folder

USER_ADD, ROLE_ADD = (rpc_of("Auth", name, f"Auth{name}") for name in ("UserAdd", "RoleAdd"))
OUTVOTED = "differs from that of the majority"


def change(member: Member, edit: Callable[[Backend], None]) -> None:
    """Edit a member's database while it is stopped."""
    member.stop()
    with closing(Backend(member.database())) as backend:
        edit(backend)
        backend.commit_now()
    member.clear_log()
    member.spawn()


def change_value(backend: Backend) -> None:
    revision = rev_key(7 + 2)
    record = backend.need_revision(revision)
    backend.put(Bucket.KEY, revision, record.replace(value(7), value(8)))


def rename_member(backend: Backend) -> None:
    id, row = next(row for row in backend.scan(Bucket.MEMBERS) if b'"m0"' in row[1])
    backend.put(Bucket.MEMBERS, id, row.replace(b'"m0"', b'"other"'))


EDITS: dict[str, Callable[[Backend], None]] = {
    Bucket.KEY: change_value,
    Bucket.LEASE: lambda backend: backend.delete(Bucket.LEASE, (5).to_bytes(8, "big")),
    Bucket.ALARM: lambda backend: backend.put(
        Bucket.ALARM, pb.AlarmMember(memberID=1, alarm=pb.NOSPACE).SerializeToString(), b""
    ),
    Bucket.CLUSTER: lambda backend: backend.put(
        Bucket.CLUSTER, b"downgrade", b'{"target-version":"3.6.0","enabled":true}'
    ),
    Bucket.MEMBERS: rename_member,
    Bucket.MEMBERS_REMOVED: lambda backend: backend.put(Bucket.MEMBERS_REMOVED, b"1", b"removed"),
    Bucket.AUTH: lambda backend: backend.put(Bucket.AUTH, b"authEnabled", b"\x01"),
    Bucket.AUTH_USERS: lambda backend: backend.put(
        Bucket.AUTH_USERS, b"user", authpb.User(name=b"user", roles=["root"]).SerializeToString()
    ),
    Bucket.AUTH_ROLES: lambda backend: backend.delete(Bucket.AUTH_ROLES, b"role"),
}


def wait_until_outvoted(member: Member, timeout: float = 60.0) -> None:
    wait_for(lambda: OUTVOTED in member.log_text(), "the detection", timeout=timeout)


def wait_for_alarm(member: Member) -> None:
    def has_alarm() -> bool:
        with suppress(RpcFailed):
            return [one.alarm for one in call(member, ALARM).alarms] == [pb.CORRUPT]
        return False

    wait_for(has_alarm, "the alarm", every=0.2)


def test_a_member_that_skips_a_write_stops_within_ten_seconds(three: list[Member]) -> None:
    victim = three[2]
    agree(three)
    change(victim, change_value)
    victim.wait_ready()
    assert call(three[0], TXN, **if_value(7, b"new")).succeeded
    wait_until_outvoted(victim, timeout=10)
    agree(three)
    assert call(victim, RANGE, key=key(7)).kvs[0].value == b"new"
    assert ("replaced", victim.name) in findings(three)


def branching(number: int) -> dict[str, Any]:
    """Return a transaction that writes one key in either branch, so that revisions stay equal."""
    wrong = pb.RequestOp(request_put=pb.PutRequest(key=key(number), value=b"wrong"))
    return if_value(number, b"right") | {"failure": [wrong]}


def test_entries_that_are_applied_while_catching_up_are_compared(three: list[Member]) -> None:
    victim = three[2]
    agree(three)
    victim.stop()
    assert call(three[0], TXN, **branching(7)).succeeded
    change(victim, change_value)
    wait_until_outvoted(victim, timeout=10)
    agree(three)
    assert call(victim, RANGE, key=key(7)).kvs[0].value == b"right"


def test_a_leader_in_a_dispute_sends_no_snapshot(members: MemberFactory, kvorum: Path) -> None:
    """The receiver would take its side, and the member with the right data would be replaced."""
    three = [members(kvorum, name=f"m{number}") for number in range(3)]
    flags = "--snapshot-count=20", "--snapshot-catchup-entries=5"
    wrong, right, behind = filled_cluster(three, *flags)
    behind.stop()
    for _ in range(3):
        with Client(wrong.endpoint) as client:
            fill(client)
    call(wrong, COMPACT, revision=2, physical=True)
    right.stop()

    def change_last_value(backend: Backend) -> None:
        revision = rev_key(3 * MANY + 7 + 2)
        record = backend.need_revision(revision)
        backend.put(Bucket.KEY, revision, record.replace(value(7), value(8)))

    change(wrong, change_last_value)
    right.start()
    wrong.wait_ready()
    if leader_first([wrong, right])[0] is right:
        call(right, MOVE_LEADER, targetID=call(wrong, STATUS).header.member_id)
    assert call(right, TXN, **branching(7)).succeeded
    wait_for_alarm(right)
    behind.spawn()
    wait_for(lambda: "own data is in doubt" in wrong.log_text(), "the refusal")
    assert "applied snapshot" not in behind.log_text()


def test_a_member_notices_that_another_program_writes_to_its_database(three: list[Member]) -> None:
    victim = three[2]
    with lmdb.open(str(victim.database()), subdir=False) as env, env.begin(write=True) as txn:
        txn.put(b"anything", b"")
    wait_for(lambda: "changed by another program" in victim.log_text(), "the detection")
    agree(three)


def test_without_a_majority_nothing_is_replaced(members: MemberFactory, kvorum: Path) -> None:
    two = filled_cluster([members(kvorum, name=f"m{number}") for number in range(2)])
    change(two[1], EDITS[Bucket.AUTH_USERS])

    wait_for_alarm(two[0])
    for member in two:
        with pytest.raises(RpcFailed, match="corrupt cluster"):
            call(member, RANGE, key=key(0))
        assert not list(member.snap_dir().glob("*.damaged"))
    assert "corrupt" in dict(findings(two))


def test_a_restart_does_not_end_a_dispute(members: MemberFactory, kvorum: Path) -> None:
    two = [members(kvorum, name=f"m{number}") for number in range(2)]
    right, wrong = filled_cluster(two, "--self-check-interval=3s")
    change(wrong, change_value)
    wait_for(lambda: Manifest(wrong.data_dir / "member").facts.disputed_with, "a scrub")
    wrong.stop()
    wrong.flags.append("--self-check-interval=24h")
    wrong.spawn()
    wait_for_alarm(wrong)
    for member in (right, wrong):
        with pytest.raises(RpcFailed, match="corrupt cluster"):
            call(member, RANGE, key=key(7))


def test_members_that_were_taken_over_from_etcd_3_5_agree(
    members: MemberFactory, kvorum: Path, reference: Binaries
) -> None:
    """Each of them inherits a member list that lacks other client URLs."""
    three = filled_cluster([members(reference.etcd, name=f"m{number}") for number in range(3)])
    for member in three:
        member.stop()
        member.binary = kvorum
        member.start()

    def lists_are_complete() -> bool:
        lists = [call(member, MEMBER_LIST).members for member in three]
        return all(one.clientURLs for listed in lists for one in listed)

    wait_for(lists_are_complete, "the client URLs of all members")
    three[1].stop()
    three[1].start()  # which compares it with the others
    assert not any(OUTVOTED in member.log_text() for member in three)


@pytest.mark.parametrize("repeats_term", [False, True])
@pytest.mark.parametrize("later_writes", [1, 60])
def test_a_majority_that_has_lost_writes_is_noticed(
    three: list[Member], later_writes: int, repeats_term: bool
) -> None:
    """A rollback cannot be detected while the only member with the writes is down. If it has also
    lost an election, the next leader gets the same term as the one that had the writes."""
    rolled_back, witness, behind = leader_first(three)
    behind.stop()  # first, so that it misses any election that the copy causes
    with paused(rolled_back):
        copy_folder(rolled_back.data_dir, rolled_back.folder / "older")
    if repeats_term:
        target = call(witness, STATUS).header.member_id
        call(leader_first([rolled_back, witness])[0], MOVE_LEADER, targetID=target)
    for _ in range(30):
        call(rolled_back, PUT, key=b"lost")
    agree([witness])
    rolled_back.kill()
    witness.stop()
    copy_folder(rolled_back.folder / "older", rolled_back.data_dir)
    start_all([rolled_back, behind])
    for _ in range(later_writes):
        call(behind, PUT, key=b"later")
    witness.spawn()
    wait_for_alarm(behind)
    wait_for(lambda: Manifest(behind.data_dir / "member").facts.forked_from, "a record of the fork")
    # The leader has other entries than the witness has acknowledged, which looks like a lost log.
    witness.stop()
    witness.clear_log()
    witness.spawn()
    wait_for(lambda: "other members have different data" in witness.log_text(), "the comparison")
    assert not list(witness.data_dir.glob("**/*.damaged"))


def test_a_copy_of_wrong_data_does_not_outvote_the_right_data(three: list[Member]) -> None:
    copy, right, wrong = three
    agree(three)
    copy.stop()
    right.stop()
    copy.database().unlink()
    change(wrong, EDITS[Bucket.AUTH_USERS])
    wait_for(lambda: "serving peer traffic" in wrong.log_text(), "the start of the source")
    copy.start()
    assert "replaced the damaged database" in copy.log_text()
    right.spawn()
    wait_for_alarm(copy)
    assert not list(right.snap_dir().glob("*.damaged"))


@pytest.fixture(scope="module")
def scrubbing(module_members: MemberFactory, kvorum: Path) -> list[Member]:
    """Three members that scrub often, and have rows in their tables.

    They use a third of a core until this module ends, so their test comes last.
    """
    three = [module_members(kvorum, name=f"m{number}") for number in range(3)]
    filled_cluster(three, "--self-check-interval=3s")
    call(three[0], USER_ADD, name="user", password="password")
    call(three[0], ROLE_ADD, name="role")
    call(three[0], LEASE_GRANT, ID=5, TTL=3600)
    return three


@pytest.mark.parametrize("table", EDITS)
def test_a_member_with_a_changed_table_is_repaired(scrubbing: list[Member], table: str) -> None:
    victim = scrubbing[2]
    agree(scrubbing)
    change(victim, EDITS[table])
    wait_until_outvoted(victim)
    wait_for(lambda: "replaced the damaged database" in victim.log_text(), "the repair")
    agree(scrubbing)
    assert ("replaced", victim.name) in findings(scrubbing)
