"""Moving members and their files, done carefully and carelessly. Where etcd ends up serving the
right data, so must Kvorum."""

from __future__ import annotations

import shutil

import pytest

from harness.free_ports import free_port
from harness.grpc_client import MEMBER_UPDATE
from harness.member_process import MemberProcess
from harness.process_cluster import (
    add_member,
    call_with_retry,
    format_initial_cluster,
    wait_for_storage_version,
)
from harness.wal_corruption import copy_sparse_directory
from tests.interop.procedures.deployment import KVORUMUTL, Deployment, run, run_and_interrupt


def test_move_data_directory_and_log(site: Deployment) -> None:
    """The member is first started with the new path before anything was copied there, and then
    without the flag for its log."""
    *others, member = cluster = site.bootstrap()
    ids, old_dir = site.get_ids(member), member.data_dir
    member.stop()
    member.data_dir = member.directory / "moved"
    site.run_briefly([member])
    site.write(others)
    copy_sparse_directory(old_dir, member.data_dir)
    site.check(cluster)
    member.stop()
    wal_dir = member.wal_dir().rename(member.directory / "wal")
    site.run_briefly([member])
    member.flags.append(f"--wal-dir={wal_dir}")
    site.check(cluster)
    assert site.get_ids(member) == ids


@pytest.mark.parametrize("order", ["update first", "restart first"])
def test_change_all_addresses(site: Deployment, order: str) -> None:
    cluster = site.bootstrap()
    ids = site.get_ids(cluster[0])
    for member in cluster:
        via = next(other for other in cluster if other is not member)
        member.stop()
        member.client_port, member.peer_port = free_port(), free_port()
        if order == "restart first":
            member.spawn()
        for _ in range(2):  # the Bitnami chart repeats this at every start
            fields = {"ID": ids[member.name], "peerURLs": [member.peer_url]}
            call_with_retry(via, MEMBER_UPDATE, "UNAVAILABLE", "DEADLINE", "already", **fields)
        site.start(cluster)
    site.check(cluster)
    assert site.get_ids(cluster[0]) == ids


def test_single_member_gets_new_name_and_address(site: Deployment) -> None:
    [member] = site.bootstrap(1)
    member.stop()
    member.name, member.peer_port, member.initial_cluster = "renamed", free_port(), ""
    site.check([member])


@pytest.mark.parametrize(
    "mistake", ["none", "old data", "not added yet", "old flags", "partly wiped"]
)
def test_replace_member_with_same_name_and_address(site: Deployment, mistake: str) -> None:
    cluster = site.bootstrap()
    member = cluster[0]
    if mistake != "none":  # as in kubeadm's reset, and the Bitnami chart's hook
        member.stop()
    site.remove(member, cluster)
    member.stop()
    if mistake == "not added yet":
        site.wipe(member)
        member.flags.append("--initial-cluster-state=existing")
        site.run_briefly([member])
    add_member(member, cluster)
    if mistake == "old data":
        site.run_briefly([member])
    if mistake == "old flags":
        site.wipe(member)
        site.run_briefly([member])
    if mistake == "partly wiped":
        shutil.rmtree(member.wal_dir())
        shutil.rmtree(member.snap_dir())
    elif mistake != "not added yet":
        site.wipe(member)
    cluster.append(member)
    member.initial_cluster = format_initial_cluster(cluster)
    member.flags.append("--initial-cluster-state=existing")
    site.check(cluster)


def test_shrink_to_one_member_and_grow_again(site: Deployment) -> None:
    """The removed members keep being restarted on their old data."""
    cluster = site.grow()
    removed = cluster[1:]
    for member in removed:
        site.remove(member, cluster)
    site.stop(removed)
    site.run_briefly(removed)
    site.check(cluster)
    for member in removed:
        site.join(member, cluster)
    site.check(cluster)


def convert_to_etcd(member: MemberProcess, mistake: str) -> None:
    command = [KVORUMUTL, "migrate", "--to-etcd", f"--data-dir={member.data_dir}"]
    if mistake == "interrupted":
        run_and_interrupt(command, member.snap_dir() / "tmp*")
    for _ in range({"skipped": 0, "repeated": 2}.get(mistake, 1)):
        run(*command)


@pytest.mark.parametrize("mistake", ["none", "repeated", "interrupted", "skipped"])
def test_move_to_etcd_and_back(site: Deployment, mistake: str) -> None:
    """Without the conversion, etcd only starts as long as its log has no snapshot."""
    cluster = site.bootstrap(writes=5 if mistake == "skipped" else 60)
    ids = site.get_ids(cluster[0])
    for binary in (site.etcd.etcd, site.binary):
        for member in cluster:
            wait_for_storage_version(member)
            member.stop()
            if member.binary != site.etcd.etcd:
                convert_to_etcd(member, mistake)
            member.binary = binary
            if mistake == "interrupted":
                site.run_briefly([member], 0.2)
            site.start(cluster)
        site.write(cluster, 60)
        site.check(cluster)
    assert site.get_ids(cluster[0]) == ids
