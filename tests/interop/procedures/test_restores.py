"""Disaster recovery as the documentation of etcd, kubeadm, k3s and the Bitnami chart describes it,
done carefully and carelessly. Where etcd ends up serving the right data, so must Kvorum."""

from __future__ import annotations

import random
import shutil
import time
from pathlib import Path

import pytest

from harness.polling import wait_for
from tests.e2e.corruption.corruption_helpers import get_doctor_findings
from tests.interop.procedures.deployment import Deployment, run_and_interrupt

FORCE = "--force-new-cluster"


def test_restore_all_members_twice(site: Deployment, utl: Path) -> None:
    """The second restore raises the revision, and is started as by the Bitnami chart."""
    cluster = site.bootstrap()
    site.save_snapshot(cluster[0])
    for flags in ((), ("--bump-revision=1000", "--mark-compacted")):
        site.write(cluster)
        site.kill(cluster)
        for member in cluster:
            site.restore(member, cluster, utl, *flags)
            member.flags += ["--initial-cluster-state=existing"] if flags else []
        site.check(cluster)


def test_restore_one_by_one_with_new_token_while_old_members_run(
    site: Deployment, utl: Path
) -> None:
    cluster = site.bootstrap()
    site.save_snapshot(cluster[0])
    site.write(cluster)
    for member in cluster:
        site.restore(member, cluster, utl, "--initial-cluster-token=restored")
        member.spawn()
        time.sleep(2)
    site.check(cluster)


def test_restore_first_member_while_one_old_member_runs(site: Deployment, utl: Path) -> None:
    """The restored member has the IDs of the old one, because kubeadm's flags stay the same."""
    first, survivor, lost = site.grow()
    site.save_snapshot(first)
    site.write([first])
    site.wipe(lost)
    site.restore(first, [first], utl)
    site.check([first])
    if site.is_kvorum:
        wait_for(lambda: ("former-member", first.name) in get_doctor_findings([first]), "a finding")
    first.stop()
    site.check(cluster := [first])
    assert survivor.running
    for member in (survivor, lost):
        site.join(member, cluster)
    site.check(cluster)


def test_interrupted_restore_and_first_start(site: Deployment, utl: Path) -> None:
    [member] = site.bootstrap(1)
    site.save_snapshot(member)
    site.wipe(member)
    run_and_interrupt(site.build_restore_command(member, [member], utl), member.data_dir / "*")
    site.restore(member, [member], utl)
    for _ in range(4):
        site.run_briefly([member], random.uniform(0.02, 0.6))
    site.check([member])


def test_restore_from_database_file_of_stopped_member(site: Deployment) -> None:
    cluster = site.bootstrap()
    site.save_snapshot(cluster[0])
    site.stop(cluster)
    shutil.copy(cluster[0].database_path(), site.snapshot)
    for member in cluster:
        site.restore(member, cluster, site.utl, "--skip-hash-check")
    site.check(cluster)


def test_restore_then_force_new_cluster(site: Deployment, utl: Path) -> None:
    """This is what ``k3s server --cluster-reset --cluster-reset-restore-path`` does."""
    first, *others = site.grow()
    site.save_snapshot(first)
    site.stop(others)
    site.restore(first, [first], utl)
    first.flags.append(FORCE)
    first.start().stop()
    first.flags.remove(FORCE)
    site.start(cluster := [first])
    for member in others:
        site.join(member, cluster)
    site.check(cluster)


@pytest.mark.parametrize(
    "mistake", ["none", "old members run", "repeated", "interrupted", "flag is left"]
)
def test_force_new_cluster(site: Deployment, mistake: str) -> None:
    *others, survivor = site.bootstrap()
    site.stop([survivor, *([] if mistake == "old members run" else others)])
    survivor.flags.append(FORCE)
    for _ in range(4 if mistake == "interrupted" else 0):
        site.run_briefly([survivor], random.uniform(0.02, 0.6))
    for _ in range(2 if mistake == "repeated" else 1):
        survivor.stop()
        site.check([survivor])
    if mistake != "flag is left":
        survivor.stop()
        survivor.flags.remove(FORCE)
    site.start(cluster := [survivor])
    for member in others:
        site.join(member, cluster)
    site.check(cluster)
