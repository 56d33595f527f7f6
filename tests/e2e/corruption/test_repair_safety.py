"""Regression tests for corruption that coincides with another event. In each of these situations,
the repair used to lose data or a cluster member."""

from __future__ import annotations

import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from harness.forkserver import run_cli_tool
from harness.grpc_client import (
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
    GrpcClient,
    RpcFailedError,
    make_rpc_method,
)
from harness.member_process import MemberFactory, MemberProcess
from harness.operator_advice import (
    replace_as_advised,
    run_suggested_command,
    start_and_replace,
    wait_for_fatal_error,
    wait_for_lost_log,
)
from harness.polling import HANG_SECONDS, wait_for
from harness.process_cluster import (
    call_member,
    format_initial_cluster,
    get_learner_flags,
    join_cluster,
    move_leader,
    pause_members,
    sort_leader_first,
    start_cluster,
    start_members,
    wait_for_leader,
)
from harness.random_seeds import make_rng
from harness.server_binaries import EtcdBinaries
from harness.wal_corruption import (
    WalSegmentEditor,
    copy_sparse_directory,
    flip_bit_in_middle_entry,
)
from kvorum._common.types import LeaseID
from kvorum._common.worker_processes import Worker
from kvorum._member.backend import Backend, lmdb_pages
from kvorum._member.backend.integrity_check import BadPageError
from kvorum._member.mvcc.store import Store
from kvorum._member.server.repair.compare import scrub_subprocess
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.health import HealthState
from kvorum._wire.pb import etcdserverpb as pb
from tests.e2e.corruption.corruption_helpers import (
    KEY_COUNT,
    PAGE_BYTES,
    assert_same_data,
    find_pages_containing,
    find_record_pages,
    flip_bit_in_database,
    flush_key_index,
    make_cas_txn,
    make_key,
    make_value,
    overwrite_database_bytes,
    put_test_keys,
    read_live_index_row,
    replace_bytes_in_file,
    start_member_with_lost_record,
    start_populated_cluster,
)

USER_ADD, USER_DELETE, USER_LIST, USER_GRANT = (
    make_rpc_method("Auth", name, f"Auth{name}")
    for name in ("UserAdd", "UserDelete", "UserList", "UserGrantRole")
)


def corrupt_wal(member: MemberProcess) -> None:
    flip_bit_in_middle_entry(WalSegmentEditor(member.wal_files()[-1], make_rng()))


def start_and_grow_cluster(members: MemberFactory, kvorum: Path) -> list[MemberProcess]:
    """Start a single member, add two more, and return all three."""
    cluster = start_populated_cluster(
        [members(kvorum, name="first")], "--strict-reconfig-check=false"
    )
    for name in ("second", "third"):
        cluster.append(join_cluster(members(kvorum, name=name), cluster))
    assert_same_data(cluster)
    return cluster


# Applying entries


def test_apply_waits_for_record_after_failed_repair(three_members: list[MemberProcess]) -> None:
    leader, other, follower = sort_leader_first(three_members)
    flush_key_index(follower)
    assert flip_bit_in_database(follower, make_value(2))
    with pause_members(leader, other), pytest.raises(RpcFailedError):
        call_member(follower, RANGE, key=make_key(2), serializable=True, timeout=1)
    assert call_member(other, TXN, **make_cas_txn(2, b"new")).succeeded
    assert_same_data(three_members)
    assert call_member(follower, RANGE, key=make_key(2)).kvs[0].value == b"new"


def test_single_member_exits_if_txn_needs_lost_record(members: MemberFactory, kvorum: Path) -> None:
    """Normally, the check of its cost finds the damage before the transaction enters the log."""
    member = start_member_with_lost_record(members(kvorum), 7)
    with pytest.raises(RpcFailedError, match="DATA_LOSS"):
        call_member(member, TXN, **make_cas_txn(7, b"new"))
    member.stop()
    member.flags.append("--max-txn-read-bytes=0")
    member.start()
    with pytest.raises(RpcFailedError, match="UNAVAILABLE"):
        call_member(member, TXN, **make_cas_txn(7, b"new"))
    assert "these revisions: 9." in run_suggested_command(wait_for_fatal_error(member))
    assert_same_data([member.start()], KEY_COUNT - 1)


def test_two_members_repair_each_other(three_members: list[MemberProcess]) -> None:
    *running, down = sort_leader_first(three_members)
    down.stop()
    flush_key_index(running[1])
    assert_same_data(running)
    for number in range(KEY_COUNT):
        assert flip_bit_in_database(running[number % 2], make_value(number))
    with GrpcClient(running[0].endpoint) as client, ThreadPoolExecutor(4) as pool:
        results = pool.map(lambda n: client.call(TXN, **make_cas_txn(n, b"new")), range(KEY_COUNT))
        assert all(result.succeeded for result in results)
    assert_same_data(running)
    assert not any("starting again" in member.log_text() for member in running)


def test_starting_member_fetches_records_from_corrupt_peer(
    three_members: list[MemberProcess],
) -> None:
    """Both databases are corrupt, but each member has the record that the other lacks."""
    running, starting, down = three_members
    assert_same_data(three_members)
    for member in (starting, down):
        member.stop()
    for number, member in enumerate((running, starting)):
        assert flip_bit_in_database(member, make_value(number))
    starting.start()
    assert "its database is damaged, too" in starting.log_text()
    assert_same_data([running, starting])


def test_error_explains_how_to_copy_records_to_waiting_member(
    three_members: list[MemberProcess],
) -> None:
    """The starting member needs a copy of the last record. The running member never received that
    record, and cannot catch up without a quorum. Its database is also too old to be copied."""
    starting, other, running = sort_leader_first(three_members)
    starting.stop()
    starting.flags.append("--snapshot-count=10")
    starting.start()
    move_leader(three_members, starting)
    assert_same_data(three_members)
    flush_key_index(running)
    running.stop()
    for _ in range(30):
        call_member(starting, PUT, key=make_key(KEY_COUNT), value=b"old")
    call_member(starting, PUT, key=make_key(KEY_COUNT), value=make_value(KEY_COUNT))
    other.stop()
    starting.stop()
    for number, member in ((0, running), (KEY_COUNT, starting)):
        assert flip_bit_in_database(member, make_value(number))
    running.spawn()
    starting.spawn()
    message = wait_for_fatal_error(starting).replace("DIRECTORY", str(running.data_dir))
    running.kill()
    run_suggested_command(message.replace("COPY", str(starting.database_path())))
    start_members(three_members)
    assert_same_data(three_members, KEY_COUNT + 1)


def test_leader_repairs_many_records_without_losing_leadership(
    three_members: list[MemberProcess],
) -> None:
    leader = sort_leader_first(three_members)[0]
    puts = [pb.PutRequest(key=b"many-%04d" % n, value=b"one-of-many") for n in range(1000)]
    with GrpcClient(leader.endpoint) as client:
        replies = client.call_concurrently(PUT.path, [put.SerializeToString() for put in puts])
        assert all(reply.ok for reply in replies)
        flush_key_index(leader)
        term = client.call(STATUS).raftTerm
        assert flip_bit_in_database(leader, b"one-of-many") >= len(puts)
        kvs = client.call(RANGE, key=b"many-", range_end=b"many.").kvs
        assert [kv.value for kv in kvs] == [put.value for put in puts]
        assert client.call(STATUS).raftTerm == term
    assert "starting again" not in leader.log_text()


def test_member_suggests_replacement_if_only_etcd_peers_have_record(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    cluster = [
        members(binary, name=f"m{n}") for n, binary in enumerate([etcd35.etcd] * 2 + [kvorum])
    ]
    victim = start_populated_cluster(cluster)[2]
    flush_key_index(victim)
    victim.stop()
    assert flip_bit_in_database(victim, make_value(7))
    with pytest.raises(RpcFailedError):
        call_member(victim.start(), RANGE, key=make_key(7))
    assert "member remove" in wait_for_fatal_error(victim)


# Sources for a replacement database


def test_single_member_without_database_restores_backup(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    [source], member = start_populated_cluster([members(kvorum)]), members(kvorum)
    backup = str(tmp_path / "backup.db")
    save = ["kvorumctl", f"--endpoints={source.endpoint}", "snapshot", "save", backup]
    restore = ["kvorumutl", "snapshot", "restore", backup, f"--data-dir={member.data_dir}"]
    assert run_cli_tool(save, {}).code == run_cli_tool(restore, {}).code == 0
    member.start().stop()
    member.database_path().unlink()
    member.spawn()
    run_suggested_command(wait_for_fatal_error(member).replace("BACKUP", backup))
    assert_same_data([member.start()])


def test_corrupt_peer_database_is_not_installed(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    assert_same_data(three_members)
    victim.stop()
    victim.database_path().unlink()
    manifest = DataDirManifest(victim.data_dir / "member")
    first = (manifest.data.peer_urls or [])[0]
    [source] = [member for member in three_members if member.peer_url == first]
    flush_key_index(source)
    assert flip_bit_in_database(source, make_value(30))
    victim.start()
    assert "its database is damaged, too" in victim.log_text()
    assert_same_data(three_members)


def test_outdated_database_is_replaced(members: MemberFactory, kvorum: Path) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    start_cluster(cluster, "--snapshot-count=20")
    victim = cluster[2]
    victim.stop()
    older = victim.database_path().read_bytes()
    with GrpcClient(victim.start().endpoint) as client:
        put_test_keys(client)
    victim.stop()
    victim.database_path().write_bytes(older)
    victim.start()
    assert_same_data(cluster)
    assert "before the snapshot at entry" in victim.log_text()


def test_zeroed_page_is_repaired_on_next_start(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    victim.stop()
    for offset in find_record_pages(victim, make_value(30)):
        overwrite_database_bytes(victim, offset, bytes(PAGE_BYTES))
    victim.start()
    assert_same_data(three_members)
    assert "it has invalid or outdated pages" in victim.log_text()


# Tables


def test_missing_table_does_not_disable_authentication(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    call_member(victim, USER_ADD, name="root", password="password")
    call_member(victim, USER_GRANT, user="root", role="root")
    call_member(victim, AUTH_ENABLE)
    victim.stop()
    assert flip_bit_in_database(victim, b"\x04\x00auth")  # the length-prefixed table name
    with pytest.raises(RpcFailedError, match="user name is empty"):
        call_member(victim.start(), RANGE, key=make_key(0))
    assert "one of its tables is missing" in victim.log_text()


def test_stale_page_does_not_resurrect_deleted_user(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    for name in ("stays-here", "has-left"):
        call_member(victim, USER_ADD, name=name, password="password")
    flush_key_index(victim)
    *_, older = (
        page
        for page in find_pages_containing(victim, b"has-left").values()
        if b"stays-here" in page
    )
    call_member(victim, USER_DELETE, name="has-left")
    victim.stop()
    for offset in find_pages_containing(victim, b"stays-here"):
        # Keep the first 8 bytes, which hold the page number.
        overwrite_database_bytes(victim, offset + 8, older[8:])
    assert call_member(victim.start(), USER_LIST).users == ["stays-here"]


def test_stale_index_does_not_resurrect_deleted_key(members: MemberFactory, kvorum: Path) -> None:
    """If compaction trusted the outdated index row, it would delete the key's tombstone but keep
    its last put, and the deleted key would reappear."""
    [member] = start_populated_cluster([members(kvorum)], "--self-check-interval=0")
    index = member.database_path().with_name("index.mdb")

    def write_and_compact() -> None:
        call_member(
            member,
            COMPACT,
            revision=call_member(member, PUT, key=b"a").header.revision,
            physical=True,
        )

    call_member(member, PUT, key=make_key(7), value=b"older")
    write_and_compact()
    with pause_members(member):
        older = read_live_index_row(index, make_key(7))
    call_member(member, PUT, key=make_key(7), value=b"deleted")
    write_and_compact()
    with pause_members(member):
        assert replace_bytes_in_file(index, read_live_index_row(index, make_key(7)), older)
    call_member(member, DELETE_RANGE, key=make_key(7))
    write_and_compact()
    member.stop()
    member.spawn()
    message = wait_for_fatal_error(member)
    assert "the index lacks revision" in message
    assert "deleted keys may have come back" in message
    run_suggested_command(message)
    assert call_member(member.start(), RANGE, key=make_key(8)).count == 1


def test_compare_with_stale_index_is_outvoted(three_members: list[MemberProcess]) -> None:
    """A compare of versions reads no record, so only the other members can notice."""
    healthy, victim, key = three_members[0], three_members[2], make_key(7)
    index, rows = victim.database_path().with_name("index.mdb"), []
    for _ in range(2):
        call_member(healthy, PUT, key=key, value=make_value(7))
        revision = call_member(victim, PUT, key=make_key(8), value=make_value(8)).header.revision
        call_member(victim, COMPACT, revision=revision, physical=True)
        with pause_members(victim):
            rows.append(read_live_index_row(index, key))
    with pause_members(victim):
        assert replace_bytes_in_file(index, rows[1], rows[0])
    right, wrong = (
        [pb.RequestOp(request_put=pb.PutRequest(key=make_key(8), value=value))]
        for value in (b"right", b"wrong")
    )
    is_current = pb.Compare(key=key, target=pb.Compare.VERSION, version=3)
    assert call_member(healthy, TXN, compare=[is_current], success=right, failure=wrong).succeeded
    wait_for(lambda: "differs from that of the majority" in victim.log_text(), "the detection")
    assert_same_data(three_members)
    assert call_member(victim, RANGE, key=make_key(8)).kvs[0].value == b"right"


def test_scrub_detects_stale_free_list(tmp_path: Path) -> None:
    def scrub() -> list[bytes]:
        with Worker(raises=scrub_subprocess.FINDINGS) as worker:
            return worker.call(scrub_subprocess.scrub_database, path, is_urgent=True)

    path, versions = tmp_path / "kvorum.mdb", []
    with closing(Backend(path)) as backend:
        store = Store(backend)
        store.restore()
        for size in range(10):
            store.put(b"key", bytes(size % 3 * 3 * PAGE_BYTES), LeaseID(0))
            backend.commit_now()
            with lmdb_pages.open_pages(path) as file:
                offset = file.free_list.root * PAGE_BYTES
            versions.append(path.read_bytes()[offset + 8 : offset + PAGE_BYTES])
    assert scrub() == []
    with path.open("r+b") as database_file:
        os.pwrite(database_file.fileno(), versions[0], offset + 8)
    with pytest.raises(BadPageError, match="free pages"):
        scrub()


def test_migration_to_etcd_rejects_database_marked_corrupt(
    members: MemberFactory, kvorum: Path
) -> None:
    member = members(kvorum).start()
    member.stop()
    DataDirManifest(member.data_dir / "member").update(fault=HealthState.DIVERGED)
    migrate = ["kvorumutl", "migrate", "--to-etcd", f"--data-dir={member.data_dir}"]
    assert "found damage" in run_cli_tool(migrate, {}).stderr
    assert member.database_path().exists()


# Directories


@pytest.mark.parametrize("leftover_flags", [[], ["--force-new-cluster"]], ids=["normal", "forced"])
def test_rolled_back_leader_does_not_lose_committed_entries(
    members: MemberFactory, kvorum: Path, leftover_flags: list[str]
) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    for member in cluster:
        member.flags += leftover_flags
        member.initial_cluster = format_initial_cluster(cluster)
    start_members(cluster[:2])
    leader, lagging = sort_leader_first(cluster[:2])
    # Prevent `up_to_date`, which will hold the latest writes, from winning an election by chance.
    up_to_date = cluster[2]
    up_to_date.flags.append("--election-timeout=5000")
    with GrpcClient(up_to_date.start().endpoint) as client:
        put_test_keys(client)
    with pause_members(leader):
        copy_sparse_directory(leader.data_dir, leader.directory / "older")
    lagging.stop()
    for number in range(KEY_COUNT, KEY_COUNT + 30):
        call_member(leader, PUT, key=make_key(number))
    leader.kill()
    copy_sparse_directory(leader.directory / "older", leader.data_dir)
    leader.spawn()
    lagging.start()
    assert_same_data(cluster, KEY_COUNT + 30)


@pytest.mark.parametrize("has_manifest", [True, False])
def test_force_new_cluster_member_does_not_repair_from_old_cluster(
    three_members: list[MemberProcess], has_manifest: bool
) -> None:
    forced, *former = three_members
    for member in three_members:
        member.stop()
    forced.flags.append("--force-new-cluster")
    call_member(forced.start(), PUT, key=make_key(KEY_COUNT))
    forced.stop()
    start_members(former)
    with GrpcClient(former[0].endpoint) as client:
        put_test_keys(client)
    forced.database_path().unlink()
    if not has_manifest:
        (forced.data_dir / "member" / "manifest").unlink()
    forced.spawn()
    reason = "No other member has a copy" if has_manifest else "a member that has been removed"
    assert reason in wait_for_fatal_error(forced)


def test_running_old_member_does_not_corrupt_restored_member(
    three_members: list[MemberProcess], tmp_path: Path
) -> None:
    former, *others = sort_leader_first(three_members)
    backup = str(tmp_path / "backup.db")
    run_suggested_command(f"`kvorumctl --endpoints={former.endpoint} snapshot save {backup}`")

    def restore_member(member: MemberProcess) -> None:
        member.stop()
        shutil.rmtree(member.data_dir)
        run_suggested_command(
            f"`kvorumutl snapshot restore {backup} --data-dir={member.data_dir}"
            f" --name={member.name} --initial-advertise-peer-urls={member.peer_url}"
            f" --initial-cluster={format_initial_cluster(three_members)}`"
        )

    restore_member(others[0])
    others[0].spawn()
    assert "stop all former members" in wait_for_fatal_error(others[0])
    for member in (former, others[1]):
        restore_member(member)
    start_members(three_members)
    assert_same_data(three_members)


def test_member_joining_after_salvage_gets_same_data(members: MemberFactory, kvorum: Path) -> None:
    first = start_member_with_lost_record(members(kvorum, name="first"), 7)
    first.stop()
    run_suggested_command(f"`kvorumutl salvage --data-dir={first.data_dir}`")
    assert_same_data(
        [first.start(), join_cluster(members(kvorum, name="second"), [first])], KEY_COUNT - 1
    )


def test_member_exits_if_database_file_is_replaced(members: MemberFactory, kvorum: Path) -> None:
    [member] = start_populated_cluster([members(kvorum)])
    with pause_members(member):
        shutil.copy(member.database_path(), member.directory / "older")
    (member.directory / "older").replace(member.database_path())
    assert member.wait_exit(timeout=60) == 1
    assert_same_data([member.start()])
    assert "was deleted or moved" in member.log_text()


def test_unfinished_restore_does_not_bootstrap_empty_cluster(
    members: MemberFactory, kvorum: Path
) -> None:
    [member] = start_populated_cluster([members(kvorum)])
    (member.data_dir / "lost+found").mkdir()
    member.stop()
    corrupt_wal(member)
    member.spawn()
    move, restore = re.findall("`([^`]+)`", wait_for_lost_log(member))[0].split(" && ")
    run_suggested_command(f"`{move}`")
    member.spawn()
    assert "a restore has not finished" in wait_for_fatal_error(member)
    run_suggested_command(f"`{restore}`")
    assert_same_data([member.start()])


def test_recovery_advice_prefers_learner_to_backup(members: MemberFactory, kvorum: Path) -> None:
    [voter] = start_populated_cluster([members(kvorum, name="voter")])
    join_cluster(members(kvorum, name="learner"), [voter], is_learner=True)
    voter.stop()
    voter.database_path().unlink()
    corrupt_wal(voter)
    voter.spawn()
    assert "restart learner once with --force-new-cluster" in wait_for_lost_log(voter)


def test_replaced_member_does_not_reuse_original_id(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    victim.stop()
    corrupt_wal(victim)
    original_flags = list(victim.flags)
    start_and_replace(victim).stop()
    shutil.rmtree(victim.data_dir)
    victim.flags = original_flags
    victim.spawn()
    message = wait_for_lost_log(victim)
    assert "has been replaced by" in message
    replace_as_advised(victim, message)
    victim.start()
    assert_same_data(three_members)


def test_member_rejects_copy_of_peer_data_dir(three_members: list[MemberProcess]) -> None:
    _, owner, other = three_members
    other.stop()
    with pause_members(owner):
        copy_sparse_directory(owner.data_dir, other.data_dir)
    other.spawn()
    assert f"belongs to {owner.name}" in wait_for_fatal_error(other)
    shutil.rmtree(other.data_dir)
    start_and_replace(other)
    assert_same_data(three_members)


def test_single_member_with_truncated_wal_suggests_recovery(
    members: MemberFactory, kvorum: Path
) -> None:
    [member] = start_populated_cluster([members(kvorum)])
    member.stop()
    [log] = member.wal_files()
    os.truncate(log, log.read_bytes().rindex(make_value(KEY_COUNT - 1)))
    member.spawn()
    run_suggested_command(wait_for_lost_log(member))
    assert_same_data([member.start()])


@pytest.mark.parametrize("size", [1, 3])
def test_separate_wal_dir_is_not_renamed(
    members: MemberFactory, kvorum: Path, tmp_path: Path, size: int
) -> None:
    """A separate WAL directory is usually a mount point, which cannot be renamed."""
    cluster = [members(kvorum, name=f"m{number}") for number in range(size)]
    victim, wal = cluster[0], tmp_path / "wal"
    victim.flags.append(f"--wal-dir={wal}")
    assert_same_data(start_populated_cluster(cluster))
    victim.stop()
    inode, [segment] = wal.stat().st_ino, wal.glob("*.wal")
    flip_bit_in_middle_entry(WalSegmentEditor(segment, make_rng()))
    if size == 1:
        victim.spawn()
        run_suggested_command(wait_for_lost_log(victim))
        victim.start()
    else:
        start_and_replace(victim)
    assert_same_data(cluster)
    assert wal.stat().st_ino == inode
    assert len(list(wal.glob("damaged-*/*.wal"))) == 1


@pytest.mark.parametrize("has_copy", [True, False])
def test_recovery_is_suggested_if_all_members_have_corrupt_records(
    three_members: list[MemberProcess], has_copy: bool
) -> None:
    assert_same_data(three_members)
    for number, member in enumerate(three_members):
        member.stop()
        assert flip_bit_in_database(member, make_value(number))
    first = three_members[0]
    first.spawn()
    message = wait_for_fatal_error(first)
    if has_copy:
        run_suggested_command(message.replace("COPY", str(three_members[1].database_path())))
        start_members(three_members)
        assert_same_data(three_members)
    else:
        run_suggested_command(message.partition("permanently lost")[2])
        assert_same_data([first.start()], KEY_COUNT - 1)


def test_salvage_rejects_the_records_of_another_cluster(
    members: MemberFactory, kvorum: Path
) -> None:
    member, other = start_member_with_lost_record(members(kvorum), 0), members(kvorum).start()
    call_member(other, PUT, key=make_key(0), value=b"the same revision")
    member.stop()
    other.stop()
    flags = [f"--data-dir={member.data_dir}", f"--from={other.database_path()}"]
    assert "no intact copy" in run_cli_tool(["kvorumutl", "salvage", *flags], {}).stderr


# Membership


def test_replaced_voter_and_learner_keep_their_roles(
    three_members: list[MemberProcess], members: MemberFactory, kvorum: Path
) -> None:
    """The learner occupies the only learner slot, so the voter cannot return as a learner."""
    learner = join_cluster(members(kvorum, name="learner"), three_members, is_learner=True)
    before = get_learner_flags(three_members[0])
    for victim in (learner, three_members[2]):
        ids = {member.ID for member in call_member(three_members[0], MEMBER_LIST).members}
        victim.stop()
        corrupt_wal(victim)
        victim.spawn()
        replace_as_advised(victim, wait_for_lost_log(victim))
        victim.spawn()

        def has_returned(ids: set[int] = ids) -> bool:
            listed = call_member(three_members[0], MEMBER_LIST).members
            return any(member.name and member.ID not in ids for member in listed)

        wait_for(has_returned, f"the return of {victim.name}", interval=0.1)
        assert get_learner_flags(three_members[0]) == before
    assert_same_data(three_members)


def test_initial_member_finds_peers_that_joined_later(members: MemberFactory, kvorum: Path) -> None:
    cluster = start_and_grow_cluster(members, kvorum)
    cluster[0].stop()
    corrupt_wal(cluster[0])
    start_and_replace(cluster[0])
    assert_same_data(cluster)


def test_member_without_data_dir_finds_peers_that_joined_later(
    members: MemberFactory, kvorum: Path
) -> None:
    """Its flags only list the first member, which is no majority."""
    cluster = start_and_grow_cluster(members, kvorum)
    cluster[1].kill()
    shutil.rmtree(cluster[1].data_dir)
    start_and_replace(cluster[1])
    assert_same_data(cluster)


def test_initial_member_without_data_dir_does_not_remain_separate_cluster(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = start_and_grow_cluster(members, kvorum)
    first = cluster[0]
    first.kill()
    shutil.rmtree(first.data_dir)
    first.spawn()
    wait_for_leader(cluster[1:])
    replace_as_advised(first, wait_for_fatal_error(first))
    first.start()
    assert_same_data(cluster)
    assert "belongs to its cluster" in first.log_text()


def test_initial_member_detects_rollback_after_removing_peer(
    members: MemberFactory, kvorum: Path
) -> None:
    [first] = start_populated_cluster(
        [members(kvorum, name="first")], "--strict-reconfig-check=false"
    )
    mistyped = call_member(
        first, MEMBER_ADD, peerURLs=["http://127.0.0.1:1"], isLearner=True
    ).member
    first.stop()
    copy_sparse_directory(first.data_dir / "member/snap", first.directory / "with-learner")
    first.start()
    call_member(first, MEMBER_REMOVE, ID=mistyped.ID)
    with pause_members(first):
        copy_sparse_directory(first.data_dir, first.directory / "older")
    second = join_cluster(members(kvorum, name="second"), [first])
    third = join_cluster(members(kvorum, name="third"), [first, second])
    first.kill()
    wait_for_leader([second, third])
    copy_sparse_directory(first.directory / "older", first.data_dir)
    first.spawn()
    assert "lost or rolled back" in wait_for_fatal_error(first)
    starts = first.log_text().count("ready to serve client requests")
    # The member may stop before it commits its database, which then still lists the learner.
    copy_sparse_directory(first.directory / "with-learner", first.data_dir / "member/snap")
    first.spawn()
    assert "lost or rolled back" in wait_for_fatal_error(first)
    assert first.log_text().count("ready to serve client requests") == starts
    second.kill()
    third.kill()
    first.flags.append("--force-new-cluster")
    assert_same_data([first.start()])


def test_initial_member_starts_once_its_log_and_database_are_back(
    members: MemberFactory, kvorum: Path
) -> None:
    [first] = start_populated_cluster(
        [members(kvorum, name="first")], "--strict-reconfig-check=false"
    )
    second = join_cluster(members(kvorum, name="second"), [first])
    third = join_cluster(members(kvorum, name="third"), [first, second])
    first.stop()
    wait_for_leader([second, third])
    saved = first.data_dir.rename(first.directory / "saved")
    first.spawn()
    assert "lost or rolled back" in wait_for_fatal_error(first)
    for name in ("member/snap", "member/wal"):  # the manifest stays, with the verdict
        copy_sparse_directory(saved / name, first.data_dir / name)
    assert_same_data([first.start(), second, third])


def test_member_rolled_back_to_sole_voter_does_not_elect_itself(
    members: MemberFactory, kvorum: Path
) -> None:
    [first] = start_populated_cluster(
        [members(kvorum, name="first")], "--strict-reconfig-check=false"
    )
    second = join_cluster(members(kvorum, name="second"), [first], is_learner=True)
    first.stop()
    first.start()  # restart so that the learner is saved in the database
    with pause_members(first):
        copy_sparse_directory(first.data_dir, first.directory / "older")
    id = call_member(second, STATUS).header.member_id

    def try_promote() -> bool:
        with suppress(RpcFailedError):  # promotion fails until the learner has caught up
            return bool(call_member(first, MEMBER_PROMOTE, ID=id))
        return False

    wait_for(try_promote, "the promotion")
    third = join_cluster(members(kvorum, name="third"), [first, second])
    call_member(first, PUT, key=make_key(KEY_COUNT))
    first.kill()
    copy_sparse_directory(first.directory / "older", first.data_dir)
    assert_same_data([first.start(), second, third], KEY_COUNT + 1)


def test_member_accepts_leader_added_while_it_was_down(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    leader, follower, offline = sort_leader_first(
        start_populated_cluster(cluster, "--strict-reconfig-check=false")
    )
    offline.stop()
    new = members(kvorum, name="new")
    call_member(leader, MEMBER_ADD, peerURLs=[new.peer_url])
    new.initial_cluster = format_initial_cluster((*cluster, new))
    new.flags.append("--initial-cluster-state=existing")
    id = call_member(new.start(), STATUS).header.member_id
    call_member(sort_leader_first([leader, follower, new])[0], MOVE_LEADER, targetID=id)
    offline.spawn()
    offline.wait_ready(timeout=HANG_SECONDS)


def test_member_with_updated_url_is_not_added_twice(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    id = call_member(victim, STATUS).header.member_id
    url = victim.peer_url.replace("127.0.0.1", "localhost")
    call_member(victim, MEMBER_UPDATE, ID=id, peerURLs=[url])
    victim.stop()
    corrupt_wal(victim)
    victim.spawn()
    replace_as_advised(victim, wait_for_lost_log(victim))
    assert f"--initial-advertise-peer-urls={url}" in victim.flags
    victim.start()
    assert len(call_member(victim, MEMBER_LIST).members) == 3
    assert_same_data(three_members)


def test_initial_member_without_manifest_does_not_assume_it_is_alone(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = start_and_grow_cluster(members, kvorum)
    first = cluster[0]
    first.stop()
    DataDirManifest(first.data_dir / "member").path.unlink()
    corrupt_wal(first)
    first.spawn()
    assert "list them in --initial-cluster" in wait_for_lost_log(first)
    first.flags.append(f"--initial-cluster={cluster[-1].initial_cluster}")
    start_and_replace(first)
    assert_same_data(cluster)
