"""The procedures after which Kvorum needs a command, although etcd may not.

They are listed in docs/evaluate/differences.md.
Each test shows both sides: etcd loses or invents data, and Kvorum refuses with advice that works.
"""

from __future__ import annotations

import time
from contextlib import suppress

import pytest

from harness.grpc_client import PUT, RANGE, RpcFailedError
from harness.member_process import KVORUM_BINARY, MemberFactory
from harness.operator_advice import (
    replace_as_advised,
    run_suggested_command,
    wait_for_fatal_error,
    wait_for_lost_log,
)
from harness.polling import wait_for
from harness.process_cluster import (
    call_member,
    move_leader,
    pause_members,
    sort_leader_first,
    wait_for_leader,
)
from harness.server_binaries import EtcdBinaries
from tests.interop.procedures.deployment import Deployment, list_files


@pytest.mark.parametrize("loss", ["reverted", "wiped"])
def test_member_returns_without_what_it_has_acknowledged(site: Deployment, loss: str) -> None:
    witness, victim, lagging = cluster = sort_leader_first(site.bootstrap())
    site.stop([victim, lagging])
    site.save_images([victim])
    site.start([witness, victim])
    move_leader([witness, victim], victim)
    site.write([victim, witness])
    acknowledged = set(site.keys)
    site.revert([victim])
    if loss == "wiped":
        site.wipe(victim)
        victim.flags.append("--initial-cluster-state=existing")
    time.sleep(1)  # the witness stops sending what only it has
    victim.spawn()
    if site.is_kvorum:
        wait_for_lost_log(victim)
        site.start([witness, lagging])
        victim.spawn()
        replace_as_advised(victim, wait_for_lost_log(victim))
        site.keys = acknowledged
        site.check(cluster)
    else:
        wait_for(lambda: "serving peer traffic" in victim.log_tail(60), "the start")
        witness.kill()
        site.start([victim, lagging])
        assert site.read(victim) < acknowledged


def test_revert_machines_one_after_another(site: Deployment) -> None:
    cluster = site.bootstrap()
    ids = site.get_ids(cluster[0])
    site.kill(cluster)
    site.save_images(cluster)
    site.start(cluster)
    last, *others = sort_leader_first(cluster)
    site.write(cluster)
    acknowledged = set(site.keys)
    site.kill(others)
    site.revert(others)
    if not site.is_kvorum:
        # Nothing tells them whether the third machine is about to be reverted, too.
        last.pause()
        site.start(others)
        assert site.read(others[0]) < acknowledged
        return
    for member in others:
        member.spawn()
        wait_for_lost_log(member)
    site.revert([last])
    last.spawn()
    for member in others:
        member.spawn()
        run_suggested_command(wait_for_lost_log(member))
    site.check(cluster)
    assert site.get_ids(last) == ids


def test_copy_busy_member_with_its_log_first(site: Deployment) -> None:
    member = site.create_member("n0")
    member.flags.append("--snapshot-count=100000")
    site.start([member])
    site.copy_running(member, member.wal_files())
    site.write([member], 20)
    member.stop()
    site.copy_running(member, [path for path in list_files(member) if path.suffix != ".wal"])
    site.revert([member])
    member.spawn()
    if site.is_kvorum:
        run_suggested_command(wait_for_lost_log(member))
        site.check([member])
        return
    # etcd takes new entries for ones that it has applied, and skips them.
    time.sleep(3)
    with suppress(RpcFailedError):
        call_member(member, PUT, key=b"skipped", timeout=2)
    with suppress(RpcFailedError):
        assert not call_member(member, RANGE, key=b"skipped", serializable=True, timeout=2).kvs


def test_first_member_loses_its_directory(site: Deployment) -> None:
    first, *others = cluster = site.grow()
    site.wipe(first)
    for member in others:
        member.pause()
    assert site.read(first.start()) == set()
    for member in others:
        member.resume()
    if site.is_kvorum:
        wait_for_leader(others)
        replace_as_advised(first, wait_for_fatal_error(first))
        site.check(cluster)


@pytest.mark.parametrize("others_run", ["etcd", "kvorum"])
def test_migrated_leader_that_loses_its_directory_is_not_absorbed(
    members: MemberFactory, etcd37: EtcdBinaries, others_run: str
) -> None:
    """Data from etcd has no known history, so the handshake does not keep the two clusters apart.
    The others send entries right after their next election."""
    site = Deployment(etcd37.etcd, etcd37, members)
    first, *others = cluster = site.grow()
    for member in cluster if others_run == "kvorum" else [first]:
        member.stop()
        member.binary = KVORUM_BINARY
        site.start(cluster)
    move_leader(cluster, first)
    with pause_members(*others):
        site.wipe(first)
        call_member(first.start(), PUT, key=b"acknowledged")
    wait_for_leader(others)
    replace_as_advised(first, wait_for_fatal_error(first))
    site.check(cluster)


def test_restore_with_same_token_while_old_members_run(site: Deployment) -> None:
    member, *others = cluster = site.bootstrap()
    site.save_snapshot(member)
    site.write(cluster)
    abandoned = set(site.keys)
    site.restore(member, cluster, site.utl)
    if site.is_kvorum:
        member.spawn()
        assert "stop all former members" in wait_for_fatal_error(member)
        site.kill(others)
        for other in others:
            site.restore(other, cluster, site.utl)
        site.check(cluster)
    else:
        site.kill(others)  # otherwise, the leader's first heartbeat would crash it
        site.start(cluster)
        assert site.read(member) == abandoned


def test_force_new_cluster_again_without_removing_the_flag(site: Deployment) -> None:
    forced, *others = site.bootstrap()
    site.stop([forced, *others])
    forced.flags.append("--force-new-cluster")
    site.start(cluster := [forced])
    for member in others:
        site.join(member, cluster)
    forced.stop()
    site.write(others)
    if site.is_kvorum:
        site.check(cluster)
    else:
        assert site.read(forced.start()) < site.keys
