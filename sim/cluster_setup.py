"""Sets up the initial cluster by bootstrapping it, adding members to it, restoring it from a backup
or migrating it from etcd."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvorum._common.types import MemberID
from kvorum._hosting.provisioning.restore import write_initial_wal
from kvorum._member.backend import DB_FILE_NAME, Bucket
from kvorum._member.backend.bulk_load import write_database
from kvorum._member.backend.cross_process_reader import open_readonly_view
from kvorum._member.bootstrap.initial_cluster import build_initial_cluster
from kvorum._member.membership import ClusterMember, conf_change_codec
from kvorum._member.snap.bolt_convert import export_view_to_bolt
from kvorum._wire.pb import authpb

if TYPE_CHECKING:
    from sim.cluster import SimCluster
    from sim.member import SimMember

STEP_TIMEOUT_SECONDS: Final = 15.0
"""The timeout for each setup step."""
_SNAP_DIR: Final = "/data/member/snap"


def set_up_cluster(cluster: SimCluster) -> None:
    """Start the cluster described by the scenario, and run the simulation until all members have
    joined."""
    scenario = cluster.scenario
    corruption = scenario.corruption
    origin = "new" if corruption is None else corruption.origin
    if origin == "restored":
        cluster.bootstrap(
            scenario.members, before_start=lambda member: _restore_from_backup(cluster, member)
        )
    else:
        cluster.bootstrap({"joined": 1, "forced": 3}.get(origin, scenario.members))
    if corruption is None:
        return
    # Disable message loss during setup. Each lost proposal would delay the setup by a full request
    # timeout, and any number of proposals could be lost.
    conditions = cluster.network.conditions
    loss_rate, conditions.loss_rate = conditions.loss_rate, 0.0
    _wait_until_serving(cluster)
    if origin == "forced":
        _force_new_cluster(cluster)
    elif origin == "taken over":
        _restart_from_etcd_data_dirs(cluster)
    while len(cluster.members) < scenario.members:
        _add_and_start_member(cluster, is_learner=False)
    if corruption.role == "learner":
        _add_and_start_member(cluster, is_learner=True)
    conditions.loss_rate = loss_rate


def _wait_until(cluster: SimCluster, condition: Callable[[], bool]) -> None:
    scheduler = cluster.scheduler
    scheduler.run_until(
        scheduler.now + STEP_TIMEOUT_SECONDS, lambda: condition() or bool(scheduler.failures)
    )
    assert condition() or scheduler.failures, "a step of the setup did not finish"


def _wait_until_serving(cluster: SimCluster) -> None:
    def is_serving() -> bool:
        return (
            len(cluster.serving_members()) == len(cluster.members)
            and cluster.find_leader() is not None
        )

    _wait_until(cluster, is_serving)


def _restore_from_backup(cluster: SimCluster, member: SimMember) -> None:
    """Simulate running ``snapshot restore`` on a snapshot or an archive. The backup contains an
    auth role that exists only in the database, so the role cannot be recreated by replaying the
    log."""
    config = member.build_config()
    initial = build_initial_cluster(
        config.initial_cluster, config.name, config.initial_cluster_token
    )
    initial_members = initial.initial_members()
    meta = [
        (b"consistent_index", len(initial_members).to_bytes(8, "big")),
        (b"term", (1).to_bytes(8, "big")),
    ]
    buckets = [
        (Bucket.META, meta),
        (Bucket.MEMBERS, [(b"%x" % peer.id, peer.to_json()) for peer in initial_members]),
        (Bucket.AUTH_ROLES, [(b"backup", authpb.Role(name=b"backup").SerializeToString())]),
    ]
    with member.run_as_offline_tool() as path:
        path(_SNAP_DIR).mkdir(parents=True)
        write_database(path(_SNAP_DIR, DB_FILE_NAME), buckets)
        write_initial_wal(path("/data/member/wal"), path(_SNAP_DIR), initial, initial_members)
    for node in member.disk.walk(member.disk.root):
        node.sync()


def _restart_from_etcd_data_dirs(cluster: SimCluster) -> None:
    """Restart each member from an etcd-style data directory, with a bbolt file and no manifest."""
    for member in cluster.members:
        cluster.crash_and_restart(member, power_cut=False, downtime=0.1)
        with member.run_as_offline_tool() as path:
            with open_readonly_view(path(_SNAP_DIR, DB_FILE_NAME), lock=False) as view:
                export_view_to_bolt(view, path(_SNAP_DIR, "db"))
            for name in (
                f"{_SNAP_DIR}/{DB_FILE_NAME}",
                f"{_SNAP_DIR}/index.mdb",
                "/data/member/manifest",
            ):
                path(name).unlink(missing_ok=True)
        for node in member.disk.walk(member.disk.root):
            node.sync()
        _wait_until_serving(cluster)


def _force_new_cluster(cluster: SimCluster) -> None:
    """Wait for replication, shut down all followers, and restart the leader with
    --force-new-cluster. The flag stays set, because operators often forget to remove it."""
    cluster.scheduler.run_until(cluster.scheduler.now + 1.0)
    survivor = cluster.find_leader()
    assert survivor is not None
    for member in [peer for peer in cluster.members if peer is not survivor]:
        cluster.decommission(member)
    survivor.settings["force_new_cluster"] = True
    cluster.crash_and_restart(survivor, power_cut=False, downtime=0.1)
    _wait_until_serving(cluster)


def _add_and_start_member(cluster: SimCluster, *, is_learner: bool) -> None:
    member = cluster.create_member()
    change = conf_change_codec.make_add_change(
        ClusterMember(MemberID(member.number), (member.url,), is_learner=is_learner)
    )
    while member.url not in cluster.member_peer_urls():
        cluster.propose_conf_change(change)
        cluster.scheduler.run_until(
            cluster.scheduler.now + 0.5, lambda: member.url in cluster.member_peer_urls()
        )
    cluster.members.append(member)
    member.joins_existing = True
    cluster.restart(member)
    _wait_until_serving(cluster)
