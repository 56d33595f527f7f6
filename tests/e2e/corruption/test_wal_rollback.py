"""Tests that a member detects that its WAL was rolled back."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

from harness.free_ports import free_port
from harness.grpc_client import MEMBER_UPDATE, MOVE_LEADER, PUT, RANGE, STATUS
from harness.member_process import MemberFactory, MemberProcess
from harness.operator_advice import (
    replace_as_advised,
    run_suggested_command,
    start_and_replace,
    wait_for_lost_log,
)
from harness.polling import wait_for
from harness.process_cluster import (
    call_member,
    call_with_retry,
    get_learner_flags,
    join_cluster,
    pause_members,
    sort_leader_first,
)
from harness.server_binaries import EtcdBinaries
from harness.wal_corruption import copy_sparse_directory
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.log_loss import ABSTAIN_SECONDS
from tests.e2e.corruption.corruption_helpers import (
    PAGE_BYTES,
    assert_same_data,
    find_pages_containing,
    make_value,
    overwrite_database_bytes,
    start_populated_cluster,
)


def test_wal_rollback_is_reported_despite_corrupt_database(
    members: MemberFactory, kvorum: Path
) -> None:
    [member] = start_populated_cluster([members(kvorum)])
    member.stop()
    [log] = member.wal_files()
    older_log = log.read_bytes()
    call_member(member.start(), PUT, key=b"late")
    member.stop()
    log.write_bytes(older_log)
    for offset in find_pages_containing(member, make_value(7)):
        overwrite_database_bytes(member, offset, bytes(PAGE_BYTES))
    member.spawn()
    assert "the log is damaged, too" in wait_for_lost_log(member)


def test_accepting_log_loss_does_not_overrule_a_running_witness(
    three_members: list[MemberProcess],
) -> None:
    victim = sort_leader_first(three_members)[2]
    victim.stop()
    copy_sparse_directory(victim.data_dir, victim.directory / "older")
    call_member(victim.start(), PUT, key=b"late")
    victim.stop()
    copy_sparse_directory(victim.directory / "older", victim.data_dir)
    victim.spawn()
    assert "You can start the member again" in run_suggested_command(wait_for_lost_log(victim))
    start_and_replace(victim)
    assert_same_data(three_members)
    assert ", but member " in victim.log_text()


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


def test_member_without_data_dir_is_replaced_in_grown_cluster(
    three_members: list[MemberProcess], members: MemberFactory, kvorum: Path
) -> None:
    join_cluster(members(kvorum, name="later"), three_members, is_learner=True)
    before, victim = get_learner_flags(three_members[0]), three_members[1]
    victim.stop()
    shutil.rmtree(victim.data_dir)
    victim.flags.append("--initial-cluster-state=existing")
    start_and_replace(victim)
    assert_same_data(three_members)
    assert get_learner_flags(three_members[0]) == before


def test_stale_manifest_does_not_hide_peers(three_members: list[MemberProcess]) -> None:
    victim = three_members[0]
    victim.stop()
    DataDirManifest(victim.data_dir / "member").update(peer_urls=[])
    shutil.rmtree(victim.wal_dir())
    start_and_replace(victim)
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
    assert f"restart {current.name} once with --force-new-cluster" in wait_for_lost_log(lost[0])


def test_rollback_is_detected_through_heartbeats_of_etcd(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    """A starting member cannot ask etcd what it has acknowledged."""
    binaries = [etcd35.etcd, etcd35.etcd, kvorum]
    cluster = [members(binary, name=f"m{number}") for number, binary in enumerate(binaries)]
    victim = start_populated_cluster(cluster, "--strict-reconfig-check=false")[2]
    victim.stop()
    copy_sparse_directory(victim.data_dir, victim.directory / "older")
    call_with_retry(cluster[0], PUT, key=b"an etcd member leads")
    call_with_retry(victim.start(), PUT, key=b"forgotten")
    victim.stop()
    copy_sparse_directory(victim.directory / "older", victim.data_dir)
    victim.spawn()
    message = wait_for_lost_log(victim)
    assert "acknowledgement of entry" in victim.log_text()
    replace_as_advised(victim, message)
    assert call_with_retry(victim.start(), RANGE, key=b"forgotten").count == 1
