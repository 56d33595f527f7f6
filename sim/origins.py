"""The ways in which the data directories of a cluster come to be."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvorum.commands.tools.utl.restore import write_log
from kvorum.common.pb import authpb
from kvorum.common.types import MemberID
from kvorum.member.backend import FILE_NAME, Bucket
from kvorum.member.backend.bulk import write_database
from kvorum.member.backend.foreign import foreign_view
from kvorum.member.bootstrap.initial import parse_initial
from kvorum.member.membership import ClusterMember, changes
from kvorum.member.snap.convert import write_bolt

if TYPE_CHECKING:
    from sim.cluster import Cluster
    from sim.member import Member

STEP_SECONDS: Final = 15.0
"""How long each step of a setup may take."""
_SNAP: Final = "/data/member/snap"


def set_up(cluster: Cluster) -> None:
    """Start a cluster as the plan says, and let time pass until it has all its members."""
    plan = cluster.plan
    scenario = plan.damage
    origin = "new" if scenario is None else scenario.origin
    if origin == "restored":
        cluster.begin(plan.members, before_start=lambda member: _restore(cluster, member))
    else:
        cluster.begin({"joined": 1, "forced": 3}.get(origin, plan.members))
    if scenario is None:
        return
    # Each lost proposal would cost a request timeout, and there is no bound on how many are lost.
    weather = cluster.network.weather
    loss, weather.loss = weather.loss, 0.0
    _wait_until_serving(cluster)
    if origin == "forced":
        _force_new_cluster(cluster)
    elif origin == "taken over":
        _take_over(cluster)
    while len(cluster.members) < plan.members:
        _join(cluster, is_learner=False)
    if scenario.role == "learner":
        _join(cluster, is_learner=True)
    weather.loss = loss


def _wait(cluster: Cluster, until: Callable[[], bool]) -> None:
    world = cluster.world
    world.run_until(world.now + STEP_SECONDS, lambda: until() or bool(world.failures))
    assert until() or world.failures, "a step of the setup did not finish"


def _wait_until_serving(cluster: Cluster) -> None:
    def is_serving() -> bool:
        return len(cluster.serving()) == len(cluster.members) and cluster.leader() is not None

    _wait(cluster, is_serving)


def _restore(cluster: Cluster, member: Member) -> None:
    """Do what ``snapshot restore`` does, for a snapshot or an archive. The backup has a role, which
    no entry of the log creates."""
    config = member.config()
    initial = parse_initial(config.initial_cluster, config.name, config.initial_cluster_token)
    first = initial.first_members()
    meta = [(b"consistent_index", len(first).to_bytes(8, "big")), (b"term", (1).to_bytes(8, "big"))]
    buckets = [
        (Bucket.META, meta),
        (Bucket.MEMBERS, [(b"%x" % one.id, one.to_json()) for one in first]),
        (Bucket.AUTH_ROLES, [(b"backup", authpb.Role(name=b"backup").SerializeToString())]),
    ]
    with member.tool() as path:
        path(_SNAP).mkdir(parents=True)
        write_database(path(_SNAP, FILE_NAME), buckets)
        write_log(path("/data/member/wal"), path(_SNAP), initial, first)
    for node in member.disk.walk(member.disk.root):
        node.sync()


def _take_over(cluster: Cluster) -> None:
    """Leave each directory as etcd would: with a bbolt file, and without a manifest."""
    for member in cluster.members:
        cluster.crash(member, power_cut=False, down_for=0.1)
        with member.tool() as path:
            with foreign_view(path(_SNAP, FILE_NAME), lock=False) as view:
                write_bolt(view, path(_SNAP, "db"))
            for name in (f"{_SNAP}/{FILE_NAME}", f"{_SNAP}/index.mdb", "/data/member/manifest"):
                path(name).unlink(missing_ok=True)
        for node in member.disk.walk(member.disk.root):
            node.sync()
        _wait_until_serving(cluster)


def _force_new_cluster(cluster: Cluster) -> None:
    """Lose all members but the leader, once it has nothing left to replicate. The flag stays in its
    settings, as operators often leave it."""
    cluster.world.run_until(cluster.world.now + 1.0)
    survivor = cluster.leader()
    assert survivor is not None
    for member in [one for one in cluster.members if one is not survivor]:
        cluster.retire(member)
    survivor.settings["force_new_cluster"] = True
    cluster.crash(survivor, power_cut=False, down_for=0.1)
    _wait_until_serving(cluster)


def _join(cluster: Cluster, *, is_learner: bool) -> None:
    member = cluster.new_member()
    change = changes.adding(
        ClusterMember(MemberID(member.number), (member.url,), is_learner=is_learner)
    )
    while member.url not in cluster.urls():
        cluster.propose(change)
        cluster.world.run_until(cluster.world.now + 0.5, lambda: member.url in cluster.urls())
    cluster.members.append(member)
    member.joins = True
    cluster.restart(member)
    _wait_until_serving(cluster)
