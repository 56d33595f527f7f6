"""Copies, machine images, late mounts and power cuts. Where etcd ends up serving the right data, so
must Kvorum."""

from __future__ import annotations

import random

import pytest

from harness.process_cluster import pause_members
from tests.interop.procedures.deployment import Deployment, list_files, unmount


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("state", ["stopped", "busy"])
def test_revert_all_machines_twice(site: Deployment, size: int, state: str) -> None:
    cluster = site.bootstrap(size)
    ids = site.get_ids(cluster[0])
    if state == "stopped":
        site.stop(cluster)
        site.save_images(cluster)
    else:
        with site.write_in_background(cluster[0]), pause_members(*cluster):
            site.save_images(cluster)
    for _ in range(2):
        site.start(cluster)
        site.write(cluster, 60)
        site.kill(cluster)
        site.revert(cluster)
        site.check(cluster, may_have_more=state == "busy")
    assert site.get_ids(cluster[0]) == ids


@pytest.mark.parametrize("size", [1, 3])
def test_copy_idle_members_in_any_order_of_files(site: Deployment, size: int) -> None:
    cluster = site.bootstrap(size)
    site.check(cluster)
    for member in cluster:
        files = list_files(member)
        site.copy_running(member, random.sample(files, len(files)))
    site.write(cluster)
    site.kill(cluster)
    site.revert(cluster)
    site.check(cluster)


def test_copy_busy_member_with_its_log_last(site: Deployment) -> None:
    """`test_exceptions` has the other order."""
    member = site.create_member("n0")
    member.flags.append("--snapshot-count=100000")
    site.start([member])
    with site.write_in_background(member):
        files = list_files(member)
        random.shuffle(files)
        site.copy_running(member, sorted(files, key=lambda path: path.suffix == ".wal"))
    site.revert([member])
    site.check([member], may_have_more=True)


@pytest.mark.parametrize("late", ["first", "joined", "initial", "two initial", "all", "only"])
def test_late_mount(site: Deployment, late: str) -> None:
    is_grown = late in ("first", "joined")
    cluster = site.grow() if is_grown else site.bootstrap(1 if late == "only" else 3)
    ids = site.get_ids(cluster[0])
    victims = {"joined": cluster[2:], "two initial": cluster[:2], "all": cluster}.get(
        late, cluster[:1]
    )
    site.stop(victims)
    with unmount(*(member.data_dir for member in victims)):
        for _ in range(2):
            site.run_briefly(victims, 4)
    site.check(cluster)
    assert site.get_ids(cluster[0]) == ids


@pytest.mark.parametrize("late", ["data", "log"])
def test_late_mount_of_one_of_two_volumes(site: Deployment, late: str) -> None:
    *others, member = cluster = site.bootstrap()
    ids = site.get_ids(member)
    member.stop()
    wal_dir = member.wal_dir().rename(member.directory / "wal")
    member.flags.append(f"--wal-dir={wal_dir}")
    site.write(others, 60)
    with unmount(member.data_dir if late == "data" else wal_dir):
        site.run_briefly([member])
    site.check(cluster)
    assert site.get_ids(member) == ids


@pytest.mark.parametrize("size", [1, 3])
def test_power_cuts_under_load_and_during_start(site: Deployment, size: int) -> None:
    """The simulation also discards what was not synced, which a kill does not."""
    cluster = site.bootstrap(size)
    ids = site.get_ids(cluster[0])
    for _ in range(3):
        with site.write_in_background(cluster[0]):
            site.kill(cluster)
        site.run_briefly(cluster, random.uniform(0.05, 1.5))
        site.start(cluster)
    site.check(cluster, may_have_more=True)
    assert site.get_ids(cluster[0]) == ids
