"""Combinations of damage and other events in which a repair once lost data or members."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import lmdb
import pytest

from kvorum.common.config import ServerConfig
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import LeaseID, MemberID
from kvorum.member.backend import Backend, pages
from kvorum.member.membership import ClusterMember
from kvorum.member.mvcc.store import Store
from kvorum.member.server.repair import scrub_subprocess
from kvorum.member.server.repair.manifest import Fault, Manifest
from kvorum.member.server.repair.rejoin import ClusterView, prepare_to_join
from kvorum.member.server.repair.startup_check import undo_unfinished_rebuild
from tests.e2e.corruption.clusters import (
    MANY,
    PAGE,
    agree,
    fill,
    filled_cluster,
    flip,
    if_value,
    key,
    overwrite,
    pages_with,
    refusal,
    run_advice,
    single_member_with_lost_record,
    value,
    write_index,
)
from tests.harness.binaries import Binaries
from tests.harness.cluster import (
    call,
    initial_cluster,
    join,
    leader_first,
    paused,
    roles,
    start_all,
    start_cluster,
)
from tests.harness.forked import run_tool
from tests.harness.leases import Attached
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import (
    AUTH_ENABLE,
    COMPACT,
    DELETE_RANGE,
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_PROMOTE,
    MEMBER_REMOVE,
    MEMBER_UPDATE,
    MOVE_LEADER,
    PUT,
    RANGE,
    STATUS,
    TXN,
    Client,
    RpcFailed,
    rpc_of,
)
from tests.harness.seeds import new_random
from tests.harness.wait import wait_for
from tests.harness.wal_damage import LogFile, copy_folder, flip_in_the_middle

USER_ADD, USER_DELETE, USER_LIST, USER_GRANT = (
    rpc_of("Auth", name, f"Auth{name}")
    for name in ("UserAdd", "UserDelete", "UserList", "UserGrantRole")
)


def damage_log(member: Member) -> None:
    flip_in_the_middle(LogFile(member.wal_files()[-1], new_random()))


def live_row(index: Path, name: bytes) -> bytes:
    """Return a key and its value as they are stored in the index."""
    with (
        lmdb.open(str(index), subdir=False, readonly=True, lock=False, max_dbs=20) as env,
        env.begin() as txn,
    ):
        rows = txn.cursor(env.open_db(b"live", txn, create=False))
        return next(one + value for one, value in rows if one.endswith(name))


def replace_bytes(path: Path, old: bytes, new: bytes) -> int:
    """Overwrite each copy of ``old`` in a file that is in use. Return their number."""
    assert len(old) == len(new)
    with path.open("r+b") as file:
        found = list(re.finditer(re.escape(old), file.read()))
        for match in found:
            os.pwrite(file.fileno(), new, match.start())
    return len(found)


def grown_cluster(members: MemberFactory, kvorum: Path) -> list[Member]:
    """Return three members, of which the first started alone."""
    cluster = filled_cluster([members(kvorum, name="first")], "--strict-reconfig-check=false")
    for name in ("second", "third"):
        cluster.append(join(members(kvorum, name=name), cluster))
    agree(cluster)
    return cluster


# Entries


def test_an_entry_waits_for_a_record_whose_repair_has_failed(three: list[Member]) -> None:
    leader, other, follower = leader_first(three)
    write_index(follower)
    assert flip(follower, value(2))
    with paused(leader, other), pytest.raises(RpcFailed):
        call(follower, RANGE, key=key(2), serializable=True, timeout=1)
    assert call(other, TXN, **if_value(2, b"new")).succeeded
    agree(three)
    assert call(follower, RANGE, key=key(2)).kvs[0].value == b"new"


def test_a_single_member_applies_a_transaction_as_a_replay_would(
    members: MemberFactory, kvorum: Path
) -> None:
    [member] = filled_cluster([members(kvorum)])
    write_index(member)
    assert flip(member, value(2))
    with pytest.raises(RpcFailed, match="UNAVAILABLE"):  # the outcome is unknown, not a refusal
        call(member, TXN, **if_value(2, b"new"))
    agree([member])
    assert call(member, RANGE, key=key(2)).kvs[0].value == b"new"


def test_a_single_member_stops_at_a_transaction_that_needs_a_lost_record(
    members: MemberFactory, kvorum: Path
) -> None:
    member = single_member_with_lost_record(members(kvorum), 7)
    with pytest.raises(RpcFailed, match="UNAVAILABLE"):
        call(member, TXN, **if_value(7, b"new"))
    assert "these revisions: 9." in run_advice(refusal(member))
    agree([member.start()], MANY - 1)


def test_two_members_repair_each_other(three: list[Member]) -> None:
    *running, down = leader_first(three)
    down.stop()
    write_index(running[1])
    agree(running)
    for number in range(MANY):
        assert flip(running[number % 2], value(number))
    with Client(running[0].endpoint) as client, ThreadPoolExecutor(4) as pool:
        results = pool.map(lambda n: client.call(TXN, **if_value(n, b"new")), range(MANY))
        assert all(result.succeeded for result in results)
    agree(running)
    assert not any("starting again" in member.log_text() for member in running)


def test_a_member_that_cannot_start_takes_records_from_a_damaged_one(three: list[Member]) -> None:
    """Neither has a whole database that is intact, and each has the record that the other lacks."""
    running, starting, down = three
    agree(three)
    for member in (starting, down):
        member.stop()
    for number, member in enumerate((running, starting)):
        Manifest(member.data_dir / "member").update(log_is_complete=False)
        assert flip(member, value(number))
    starting.start()
    assert "its database is damaged, too" in starting.log_text()
    agree([running, starting])


def test_a_member_says_how_to_give_its_records_to_one_that_waits(three: list[Member]) -> None:
    """The running member does not have the last record, and cannot get it without a quorum."""
    starting, other, running = leader_first(three)
    agree(three)
    write_index(running)
    running.stop()
    call(starting, PUT, key=key(MANY), value=value(MANY))
    other.stop()
    starting.stop()
    for number, member in ((0, running), (MANY, starting)):
        Manifest(member.data_dir / "member").update(log_is_complete=False)
        assert flip(member, value(number))
    running.spawn()
    starting.spawn()
    explanation = refusal(starting).replace("DIRECTORY", str(running.data_dir))
    running.kill()
    run_advice(explanation.replace("COPY", str(starting.database())))
    start_all(three)
    agree(three, MANY + 1)


def test_a_leader_repairs_many_records_without_losing_the_leadership(three: list[Member]) -> None:
    leader = leader_first(three)[0]
    puts = [pb.PutRequest(key=b"many-%04d" % n, value=b"one-of-many") for n in range(1000)]
    with Client(leader.endpoint) as client:
        replies = client.at_once(PUT.path, [put.SerializeToString() for put in puts])
        assert all(reply.ok for reply in replies)
        write_index(leader)
        term = client.call(STATUS).raftTerm
        assert flip(leader, b"one-of-many") >= len(puts)
        found = client.call(RANGE, key=b"many-", range_end=b"many.").kvs
        assert [kv.value for kv in found] == [put.value for put in puts]
        assert client.call(STATUS).raftTerm == term
    assert "starting again" not in leader.log_text()


def test_a_member_whose_records_only_etcd_has_asks_to_be_replaced(
    members: MemberFactory, kvorum: Path, reference: Binaries
) -> None:
    three = [
        members(binary, name=f"m{n}") for n, binary in enumerate([reference.etcd] * 2 + [kvorum])
    ]
    victim = filled_cluster(three)[2]
    write_index(victim)
    victim.stop()
    Manifest(victim.data_dir / "member").update(log_is_complete=False)
    assert flip(victim, value(7))
    with pytest.raises(RpcFailed):
        call(victim.start(), RANGE, key=key(7))
    assert "member remove" in refusal(victim)


# The sources of a database


def test_the_log_of_a_restored_member_does_not_replace_its_database(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    [source], member = filled_cluster([members(kvorum)]), members(kvorum)
    backup = str(tmp_path / "backup.db")
    save = ["kvorumctl", f"--endpoints={source.endpoint}", "snapshot", "save", backup]
    restore = ["kvorumutl", "snapshot", "restore", backup, f"--data-dir={member.data_dir}"]
    assert run_tool(save, {}).code == run_tool(restore, {}).code == 0
    member.start().stop()
    member.database().unlink()
    member.spawn()
    run_advice(refusal(member).replace("BACKUP", backup))
    agree([member.start()])


def test_the_log_is_not_replayed_with_another_limit_for_learners(
    members: MemberFactory, kvorum: Path
) -> None:
    [member] = filled_cluster([members(kvorum)], "--max-learners=2")
    member.stop()
    member.database().unlink()
    member.flags.append("--max-learners=1")
    member.spawn()
    assert "restore a backup" in refusal(member)
    member.flags.pop()
    agree([member.start()])


def test_a_damaged_copy_is_not_installed(three: list[Member]) -> None:
    victim = three[2]
    agree(three)
    victim.stop()
    victim.database().unlink()
    manifest = Manifest(victim.data_dir / "member")
    first = (manifest.facts.peer_urls or [])[0]
    [source] = [member for member in three if member.peer_url == first]
    manifest.update(log_is_complete=False)
    write_index(source)
    assert flip(source, value(30))
    victim.start()
    assert "its database is damaged, too" in victim.log_text()
    agree(three)


def test_an_outdated_database_is_replaced(members: MemberFactory, kvorum: Path) -> None:
    three = [members(kvorum, name=f"m{number}") for number in range(3)]
    start_cluster(three, "--snapshot-count=20")
    victim = three[2]
    victim.stop()
    older = victim.database().read_bytes()
    with Client(victim.start().endpoint) as client:
        fill(client)
    victim.stop()
    victim.database().write_bytes(older)
    victim.start()
    agree(three)


def test_the_first_start_repairs_a_page_of_zeros(members: MemberFactory, kvorum: Path) -> None:
    [member] = filled_cluster([members(kvorum)])
    member.stop()
    for at in pages_with(member, value(30)):
        overwrite(member, at, bytes(PAGE))
    agree([member.start()])


# Tables


def test_a_missing_table_does_not_disable_authentication(three: list[Member]) -> None:
    victim = three[2]
    call(victim, USER_ADD, name="root", password="password")
    call(victim, USER_GRANT, user="root", role="root")
    call(victim, AUTH_ENABLE)
    victim.stop()
    assert flip(victim, b"\x04\x00auth")  # the length of the name, and the name
    with pytest.raises(RpcFailed, match="user name is empty"):
        call(victim.start(), RANGE, key=key(0))


def test_an_older_page_does_not_bring_a_user_back(three: list[Member]) -> None:
    victim = three[2]
    for name in ("stays-here", "has-left"):
        call(victim, USER_ADD, name=name, password="password")
    write_index(victim)
    *_, older = (page for page in pages_with(victim, b"has-left").values() if b"stays-here" in page)
    call(victim, USER_DELETE, name="has-left")
    victim.stop()
    for at in pages_with(victim, b"stays-here"):
        overwrite(victim, at + 8, older[8:])  # a page starts with its number
    assert call(victim.start(), USER_LIST).users == ["stays-here"]


@pytest.mark.parametrize("has_log", [True, False])
def test_an_outdated_index_does_not_bring_a_key_back(
    members: MemberFactory, kvorum: Path, has_log: bool
) -> None:
    """With an older row in the index, a compaction deletes the tombstone and keeps the put."""
    [member] = filled_cluster([members(kvorum)], "--self-check-interval=0")
    index = member.database().with_name("index.mdb")

    def compact() -> None:
        call(member, COMPACT, revision=call(member, PUT, key=b"a").header.revision, physical=True)

    call(member, PUT, key=key(7), value=b"older")
    compact()
    with paused(member):
        older = live_row(index, key(7))
    call(member, PUT, key=key(7), value=b"deleted")
    compact()
    with paused(member):
        assert replace_bytes(index, live_row(index, key(7)), older)
    call(member, DELETE_RANGE, key=key(7))
    compact()
    member.stop()
    if has_log:
        agree([member.start()], MANY - 1)
    else:
        Manifest(member.data_dir / "member").update(log_is_complete=False)
        member.spawn()
        explanation = refusal(member)
        assert "deleted keys may have come back" in explanation
        run_advice(explanation)
        assert call(member.start(), RANGE, key=key(8)).count == 1


def test_a_scrub_finds_an_outdated_list_of_free_pages(tmp_path: Path) -> None:
    path, versions = tmp_path / "kvorum.mdb", []
    with closing(Backend(path)) as backend:
        store = Store(backend, Attached(5))
        store.restore()
        for size in range(10):
            store.put(b"key", bytes(size % 3 * 3 * PAGE), LeaseID(0))
            backend.commit_now()
            with closing(pages._Pages(path)) as file:
                at = file.free_list[1] * PAGE
            versions.append(path.read_bytes()[at + 8 : at + PAGE])
    scrub = [sys.executable, "-m", scrub_subprocess.__name__, str(path), "urgent"]
    assert subprocess.run(scrub, check=False).returncode == 0
    with path.open("r+b") as damaged:
        os.pwrite(damaged.fileno(), versions[0], at + 8)
    assert "free pages" in subprocess.run(scrub, check=False, capture_output=True, text=True).stderr


def test_a_known_fault_is_not_handed_over_to_etcd(members: MemberFactory, kvorum: Path) -> None:
    member = members(kvorum).start()
    member.stop()
    Manifest(member.data_dir / "member").update(fault=Fault.DIVERGED)
    migrate = ["kvorumutl", "migrate", "--to-etcd", f"--data-dir={member.data_dir}"]
    assert "found damage" in run_tool(migrate, {}).errors
    assert member.database().exists()


# Directories


@pytest.mark.parametrize("leftover_flags", [[], ["--force-new-cluster"]], ids=["plain", "forced"])
def test_a_leader_that_was_rolled_back_does_not_vote_against_its_entries(
    members: MemberFactory, kvorum: Path, leftover_flags: list[str]
) -> None:
    three = [members(kvorum, name=f"m{number}") for number in range(3)]
    for member in three:
        member.flags += leftover_flags
        member.initial = initial_cluster(three)
    start_all(three[:2])
    leader, behind = leader_first(three[:2])
    # The member that will have the writes must not win an election by chance.
    witness = three[2]
    witness.flags.append("--election-timeout=5000")
    with Client(witness.start().endpoint) as client:
        fill(client)
    with paused(leader):
        copy_folder(leader.data_dir, leader.folder / "older")
    behind.stop()
    for number in range(MANY, MANY + 30):
        call(leader, PUT, key=key(number))
    leader.kill()
    copy_folder(leader.folder / "older", leader.data_dir)
    leader.spawn()
    behind.start()
    agree(three, MANY + 30)


@pytest.mark.parametrize("steps", range(3))
def test_an_interrupted_rebuild_puts_the_original_back(tmp_path: Path, steps: int) -> None:
    """The steps are moving the database away, and filling the new one."""
    database, manifest = tmp_path / "kvorum.mdb", Manifest(tmp_path)
    database.write_text("original")
    manifest.update(is_rebuilding=True, can_undo_rebuild=True, last_fault=Fault.SUSPECT)
    if steps:
        database.replace(tmp_path / "kvorum.mdb.damaged")
        database.write_text("partial" if steps == 2 else "")
    undo_unfinished_rebuild(database, tmp_path / "wal", manifest)
    if steps == 1:
        assert manifest.facts.is_rebuilding  # the start is about to fill it
    else:
        assert (database.read_text(), manifest.facts.fault) == ("original", Fault.SUSPECT)


def test_a_rebuild_finishes_without_the_other_members(three: list[Member]) -> None:
    for member in three:
        member.stop()
    victim = three[0]
    victim.database().unlink()
    victim.spawn()
    wait_for(lambda: "rebuilding the damaged database" in victim.log_text(), "the rebuild")
    wait_for(lambda: not Manifest(victim.data_dir / "member").facts.is_rebuilding, "its end")


@pytest.mark.parametrize("has_manifest", [True, False])
def test_a_forced_member_takes_nothing_from_its_former_cluster(
    three: list[Member], has_manifest: bool
) -> None:
    forced, *former = three
    for member in three:
        member.stop()
    forced.flags.append("--force-new-cluster")
    call(forced.start(), PUT, key=key(MANY))
    forced.stop()
    start_all(former)
    with Client(former[0].endpoint) as client:
        fill(client)
    forced.database().unlink()
    if has_manifest:
        agree([forced.start()], MANY + 1)
    else:
        (forced.data_dir / "member" / "manifest").unlink()
        forced.spawn()
        assert "it lists a member that has been removed" in refusal(forced)


def test_a_former_member_does_not_spoil_a_restore(three: list[Member], tmp_path: Path) -> None:
    former, *others = leader_first(three)
    backup = str(tmp_path / "backup.db")
    run_advice(f"`kvorumctl --endpoints={former.endpoint} snapshot save {backup}`")

    def restore(member: Member) -> None:
        member.stop()
        shutil.rmtree(member.data_dir)
        run_advice(
            f"`kvorumutl snapshot restore {backup} --data-dir={member.data_dir}"
            f" --name={member.name} --initial-advertise-peer-urls={member.peer_url}"
            f" --initial-cluster={initial_cluster(three)}`"
        )

    restore(others[0])
    others[0].spawn()
    assert "stop all former members" in refusal(others[0])
    for member in (former, others[1]):
        restore(member)
    start_all(three)
    agree(three)


def test_a_member_that_joins_after_a_salvage_gets_the_same_data(
    members: MemberFactory, kvorum: Path
) -> None:
    first = single_member_with_lost_record(members(kvorum, name="first"), 7)
    first.stop()
    run_advice(f"`kvorumutl salvage --data-dir={first.data_dir}`")
    agree([first.start(), join(members(kvorum, name="second"), [first])], MANY - 1)


def test_a_member_stops_if_its_database_is_renamed_over(
    members: MemberFactory, kvorum: Path
) -> None:
    [member] = filled_cluster([members(kvorum)])
    with paused(member):
        shutil.copy(member.database(), member.folder / "older")
    (member.folder / "older").replace(member.database())
    assert member.wait_exit(timeout=60) == 1
    agree([member.start()])


def test_a_restore_that_fails_halfway_leaves_no_empty_cluster(
    members: MemberFactory, kvorum: Path
) -> None:
    [member] = filled_cluster([members(kvorum)])
    (member.data_dir / "lost+found").mkdir()
    member.stop()
    damage_log(member)
    member.spawn()
    move, restore = re.findall("`([^`]+)`", refusal(member))[0].split(" && ")
    run_advice(f"`{move}`")
    member.spawn()
    assert "a restore has not finished" in refusal(member)
    run_advice(f"`{restore}`")
    agree([member.start()])


def test_a_learner_is_preferred_to_a_backup(members: MemberFactory, kvorum: Path) -> None:
    [voter] = filled_cluster([members(kvorum, name="voter")])
    join(members(kvorum, name="learner"), [voter], is_learner=True)
    voter.stop()
    voter.database().unlink()
    damage_log(voter)
    voter.spawn()
    assert "restart learner once with --force-new-cluster" in refusal(voter)


def test_a_replaced_member_does_not_return_to_its_first_id(three: list[Member]) -> None:
    victim = three[2]
    victim.stop()
    damage_log(victim)
    (victim.data_dir / "member.damaged-1700000000").mkdir()  # from an earlier restore
    victim.start().stop()
    shutil.rmtree(victim.data_dir)
    victim.spawn()
    assert "has been replaced by" in refusal(victim)
    victim.flags.append("--initial-cluster-state=existing")
    victim.start()
    agree(three)


def test_a_copy_of_a_directory_does_not_start(three: list[Member]) -> None:
    _, owner, other = three
    other.stop()
    with paused(owner):
        copy_folder(owner.data_dir, other.data_dir)
    other.spawn()
    assert f"belongs to {owner.name}" in refusal(other)
    shutil.rmtree(other.data_dir)
    other.flags.append("--initial-cluster-state=existing")
    other.start()
    agree(three)


def test_a_single_member_with_a_short_log_says_how_to_start(
    members: MemberFactory, kvorum: Path
) -> None:
    [member] = filled_cluster([members(kvorum)])
    member.stop()
    [log] = member.wal_files()
    os.truncate(log, log.read_bytes().rindex(value(MANY - 1)))
    member.spawn()
    run_advice(refusal(member))
    agree([member.start()])


@pytest.mark.parametrize("size", [1, 3])
def test_a_separate_log_directory_is_not_renamed(
    members: MemberFactory, kvorum: Path, tmp_path: Path, size: int
) -> None:
    """It is usually a mount point."""
    cluster = [members(kvorum, name=f"m{number}") for number in range(size)]
    victim, wal = cluster[0], tmp_path / "wal"
    victim.flags.append(f"--wal-dir={wal}")
    agree(filled_cluster(cluster))
    victim.stop()
    inode, [segment] = wal.stat().st_ino, wal.glob("*.wal")
    flip_in_the_middle(LogFile(segment, new_random()))
    if size == 1:
        victim.spawn()
        run_advice(refusal(victim))
    victim.start()
    agree(cluster)
    assert wal.stat().st_ino == inode
    assert len(list(wal.glob("damaged-*/*.wal"))) == 1


@pytest.mark.parametrize("has_copy", [True, False])
def test_members_that_all_have_damaged_records_say_how_to_start(
    three: list[Member], has_copy: bool
) -> None:
    agree(three)
    for number, member in enumerate(three):
        member.stop()
        Manifest(member.data_dir / "member").update(log_is_complete=False)
        assert flip(member, value(number))
    first = three[0]
    first.spawn()
    explanation = refusal(first)
    if has_copy:
        run_advice(explanation.replace("COPY", str(three[1].database())))
        start_all(three)
        agree(three)
    else:
        run_advice(explanation.partition("permanently lost")[2])
        agree([first.start()], MANY - 1)


def test_salvage_rejects_the_records_of_another_cluster(
    members: MemberFactory, kvorum: Path
) -> None:
    member, other = single_member_with_lost_record(members(kvorum), 0), members(kvorum).start()
    call(other, PUT, key=key(0), value=b"the same revision")
    member.stop()
    other.stop()
    flags = [f"--data-dir={member.data_dir}", f"--from={other.database()}"]
    assert "no intact copy" in run_tool(["kvorumutl", "salvage", *flags], {}).errors


# Membership


def test_a_voter_and_a_learner_keep_their_roles(
    three: list[Member], members: MemberFactory, kvorum: Path
) -> None:
    """The learner also takes the only place for learners, which the voter therefore cannot use."""
    learner = join(members(kvorum, name="learner"), three, is_learner=True)
    before = roles(three[0])
    for victim in (learner, three[2]):
        ids = {one.ID for one in call(three[0], MEMBER_LIST).members}
        victim.stop()
        damage_log(victim)
        victim.spawn()

        def has_rejoined(ids: set[int] = ids) -> bool:
            listed = call(three[0], MEMBER_LIST).members
            return any(one.name and one.ID not in ids for one in listed)

        wait_for(has_rejoined, f"the return of {victim.name}", every=0.1)
        assert roles(three[0]) == before
    agree(three)


def test_the_first_member_finds_those_that_joined_later(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = grown_cluster(members, kvorum)
    cluster[0].stop()
    damage_log(cluster[0])
    cluster[0].start()
    agree(cluster)


def test_a_first_member_without_its_directory_does_not_stay_a_second_cluster(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = grown_cluster(members, kvorum)
    first = cluster[0]
    first.kill()
    shutil.rmtree(first.data_dir)
    first.spawn()
    run_advice(refusal(first))
    first.start()
    agree(cluster)


def test_a_first_member_that_has_removed_another_notices_a_rollback(
    members: MemberFactory, kvorum: Path
) -> None:
    [first] = filled_cluster([members(kvorum, name="first")], "--strict-reconfig-check=false")
    mistyped = call(first, MEMBER_ADD, peerURLs=["http://127.0.0.1:1"], isLearner=True).member
    call(first, MEMBER_REMOVE, ID=mistyped.ID)
    with paused(first):
        copy_folder(first.data_dir, first.folder / "older")
    second = join(members(kvorum, name="second"), [first])
    first.kill()
    copy_folder(first.folder / "older", first.data_dir)
    first.spawn()
    assert "lost or rolled back" in refusal(first)
    starts = first.log_text().count("ready to serve client requests")
    first.spawn()
    assert "lost or rolled back" in refusal(first)
    assert first.log_text().count("ready to serve client requests") == starts
    second.kill()
    agree([first.start()])  # the advice for a member that should be a new cluster


def test_a_member_that_was_rolled_back_to_the_only_voter_does_not_elect_itself(
    members: MemberFactory, kvorum: Path
) -> None:
    [first] = filled_cluster([members(kvorum, name="first")], "--strict-reconfig-check=false")
    second = join(members(kvorum, name="second"), [first], is_learner=True)
    first.stop()
    first.start()  # so that the database lists the learner
    with paused(first):
        copy_folder(first.data_dir, first.folder / "older")
    id = call(second, STATUS).header.member_id

    def promote() -> bool:
        with suppress(RpcFailed):  # until the learner has caught up
            return bool(call(first, MEMBER_PROMOTE, ID=id))
        return False

    wait_for(promote, "the promotion")
    third = join(members(kvorum, name="third"), [first, second])
    call(first, PUT, key=key(MANY))
    first.kill()
    copy_folder(first.folder / "older", first.data_dir)
    agree([first.start(), second, third], MANY + 1)


def test_a_member_hears_from_a_leader_that_it_does_not_know_yet(
    members: MemberFactory, kvorum: Path
) -> None:
    three = [members(kvorum, name=f"m{number}") for number in range(3)]
    leader, follower, away = leader_first(filled_cluster(three, "--strict-reconfig-check=false"))
    away.stop()
    new = members(kvorum, name="new")
    call(leader, MEMBER_ADD, peerURLs=[new.peer_url])
    new.initial = initial_cluster((*three, new))
    new.flags.append("--initial-cluster-state=existing")
    id = call(new.start(), STATUS).header.member_id
    call(leader_first([leader, follower, new])[0], MOVE_LEADER, targetID=id)
    away.spawn()
    away.wait_ready(timeout=15)


def test_a_member_whose_url_was_updated_is_not_added_twice(three: list[Member]) -> None:
    victim = three[2]
    id = call(victim, STATUS).header.member_id
    url = victim.peer_url.replace("127.0.0.1", "localhost")
    call(victim, MEMBER_UPDATE, ID=id, peerURLs=[url])
    victim.stop()
    damage_log(victim)
    victim.spawn()
    flag = f"--initial-advertise-peer-urls={url}"
    assert flag in refusal(victim)
    victim.flags += [flag, f"--initial-cluster={victim.name}={url}"]
    victim.start()
    assert len(call(victim, MEMBER_LIST).members) == 3
    agree(three)


def test_a_first_member_without_a_manifest_does_not_claim_to_be_alone(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = grown_cluster(members, kvorum)
    first = cluster[0]
    first.stop()
    Manifest(first.data_dir / "member").path.unlink()
    damage_log(first)
    first.spawn()
    assert "list them in --initial-cluster" in refusal(first)
    first.flags.append(f"--initial-cluster={cluster[-1].initial}")
    first.start()
    agree(cluster)


def test_an_interrupted_rejoin_keeps_the_original_files(tmp_path: Path) -> None:
    config = ServerConfig(data_dir=str(tmp_path))
    own, other = (ClusterMember(MemberID(n), (f"http://127.0.0.1:{n}",)) for n in (1, 2))
    for content in ("original", "second attempt", "third attempt"):
        (tmp_path / "member" / "wal").mkdir(parents=True)
        (tmp_path / "member" / "wal" / f"{0:016x}-{0:016x}.wal").touch()
        (tmp_path / "member" / "file").write_text(content)
        prepare_to_join(config, ClusterView(other.peer_urls[0], 7, [own, other], own))
    assert (tmp_path / "member.damaged" / "file").read_text() == "original"
