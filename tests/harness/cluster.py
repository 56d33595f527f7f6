"""Starts and operates clusters of real processes: Kvorum, etcd, or both.

A cluster is a list of `Member`. Each function waits out elections, and ignores members that are
stopped or paused.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from tests.harness.member import Member
from tests.harness.rpc import (
    HASH_KV,
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_PROMOTE,
    MOVE_LEADER,
    RANGE,
    STATUS,
    Client,
    Rpc,
    RpcFailed,
)
from tests.harness.wait import WaitTimeout, wait_for


def call(member: Member, rpc: Rpc, **fields: Any) -> Any:
    """Make one call on a new connection. Raises RpcFailed."""
    with Client(member.endpoint) as client:
        return client.call(rpc, **fields)


def retry(member: Member, rpc: Rpc, *temporary: str, **fields: Any) -> Any:
    """Repeat a call while its error has one of these codes or texts. Raises RpcFailed."""
    last_error = ""

    def attempt() -> Any:
        nonlocal last_error
        try:
            return call(member, rpc, **fields)
        except RpcFailed as error:
            last_error = str(error)
            if not any(text in last_error for text in temporary):
                raise
            return None

    try:
        return wait_for(attempt, f"response to {rpc.path} from {member.name}", every=0.1)
    except WaitTimeout as timeout:
        timeout.add_note(f"last error: {last_error}")
        raise


def initial_cluster(cluster: Iterable[Member]) -> str:
    """Return the value of ``--initial-cluster``."""
    return ",".join(f"{member.name}={member.peer_url}" for member in cluster)


def start_all(cluster: Sequence[Member]) -> None:
    """Start the members together, and wait until all are healthy."""
    for member in cluster:
        member.spawn()
    for member in cluster:
        member.wait_ready()


def start_cluster(cluster: Sequence[Member], *flags: str) -> list[Member]:
    """Like `start_all`, for a new cluster."""
    for member in cluster:
        member.flags += [*flags, f"--initial-cluster={initial_cluster(cluster)}"]
    start_all(cluster)
    return list(cluster)


def wait_version(member: Member) -> None:
    """etcd may be healthy seconds before it decides on the cluster's version."""
    wait_for(lambda: b"not_decided" not in member.http("/version")[1], "cluster version")


def wait_storage_version(member: Member) -> None:
    """etcd 3.7 writes it up to four seconds after it has started."""
    wait_for(lambda: b'"storage":"3.7' in member.http("/version")[1], "storage version")


def add_member(new: Member, cluster: Sequence[Member], *, is_learner: bool = False) -> None:
    """Add a member to the configuration without starting it."""
    wait_version(cluster[0])  # nobody can join before that
    retry(cluster[0], MEMBER_ADD, "unhealthy", peerURLs=[new.peer_url], isLearner=is_learner)


def spawn_added(new: Member, cluster: Iterable[Member]) -> None:
    """Start a member that has been added, and return at once."""
    new.initial = initial_cluster([*cluster, new])
    new.flags.append("--initial-cluster-state=existing")
    new.spawn()


def join(new: Member, cluster: Sequence[Member], *, is_learner: bool = False) -> Member:
    """Add and start a member, and wait until it serves."""
    add_member(new, cluster, is_learner=is_learner)
    spawn_added(new, cluster)
    wait_for(lambda: new.name in roles(cluster[0]), f"start of {new.name}", every=0.1)
    id_of(new)  # a learner publishes its name before it has the log, but only responds afterwards
    return new


def promote(learner: Member, asked: Member) -> None:
    """Make a learner a voter, as soon as it has caught up."""
    retry(asked, MEMBER_PROMOTE, "in sync with leader", ID=id_of(learner))
    wait_promoted(learner)


def wait_promoted(learner: Member) -> None:
    """A learner may apply its promotion later than the member that confirmed it."""
    retry(learner, RANGE, "for learner", "UNAVAILABLE", key=b"x")


def roles(member: Member) -> dict[str, bool]:
    """Return whether each member that has started is a learner."""
    return {one.name: one.isLearner for one in call(member, MEMBER_LIST).members if one.name}


def id_of(member: Member) -> int:
    return int(retry(member, STATUS, "UNAVAILABLE").header.member_id)


def leader_of(cluster: Iterable[Member]) -> Member:
    """Wait until all members follow one of them, and return it."""

    def agreed() -> Member | None:
        statuses = {one: retry(one, STATUS, "UNAVAILABLE") for one in cluster if one.serving}
        leaders = {status.leader for status in statuses.values()}
        return next((one for one in statuses if leaders == {statuses[one].header.member_id}), None)

    return wait_for(agreed, "leader")


def leader_first(cluster: Sequence[Member]) -> list[Member]:
    leader = leader_of(cluster)
    return sorted(cluster, key=lambda member: member is not leader)


def move_leader(cluster: Iterable[Member], target: Member) -> None:
    def moved() -> bool:
        leader = leader_of(cluster)
        if leader is not target:
            with suppress(RpcFailed):
                call(leader, MOVE_LEADER, targetID=id_of(target), timeout=5)
        return leader is target

    wait_for(moved, f"transfer of leadership to {target.name}")


def assert_same_state(cluster: Iterable[Member]) -> int:
    """Check that all members reach the current revision with the same hash. Return the revision."""
    serving = [member for member in cluster if member.serving]
    revision = int(retry(serving[0], RANGE, "UNAVAILABLE", key=b"x").header.revision)
    hashes = {}
    for member in serving:
        retry(member, RANGE, "UNAVAILABLE", key=b"x")  # waits for compactions to be applied, too
        hashes[member.name] = retry(member, HASH_KV, "UNAVAILABLE", revision=revision).hash
    assert len(set(hashes.values())) == 1, hashes
    return revision


@contextmanager
def paused(*members: Member) -> Iterator[None]:
    for member in members:
        member.pause()
    try:
        yield
    finally:
        for member in members:
            member.resume()
