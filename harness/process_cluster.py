"""Starts and manages clusters of real server processes. The members can be Kvorum, etcd, or a mix
of both.

A cluster is a list of `MemberProcess` objects. The functions that find the leader or compare state
ignore members that are stopped or paused.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from harness.grpc_client import (
    HASH_KV,
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_PROMOTE,
    MOVE_LEADER,
    RANGE,
    STATUS,
    GrpcClient,
    RpcFailedError,
    RpcMethod,
)
from harness.member_process import MemberProcess
from harness.polling import WaitTimeoutError, wait_for


def call_member(member: MemberProcess, rpc: RpcMethod, **fields: Any) -> Any:
    """Make one call on a new connection. Raises `RpcFailedError` if the call fails."""
    with GrpcClient(member.endpoint) as client:
        return client.call(rpc, **fields)


def call_with_retry(member: MemberProcess, rpc: RpcMethod, *retryable: str, **fields: Any) -> Any:
    """Make a call, and retry it as long as the error message contains one of the ``retryable``
    strings. Raises `RpcFailedError` for other errors."""
    last_error = ""

    def try_call() -> Any:
        nonlocal last_error
        try:
            return call_member(member, rpc, **fields)
        except RpcFailedError as error:
            last_error = str(error)
            if not any(text in last_error for text in retryable):
                raise
            return None

    try:
        return wait_for(try_call, f"response to {rpc.path} from {member.name}", interval=0.1)
    except WaitTimeoutError as timeout:
        timeout.add_note(f"last error: {last_error}")
        raise


def format_initial_cluster(cluster: Iterable[MemberProcess]) -> str:
    """Return the value of ``--initial-cluster``."""
    return ",".join(f"{member.name}={member.peer_url}" for member in cluster)


def start_members(cluster: Sequence[MemberProcess]) -> None:
    """Start the members together, and wait until all are healthy."""
    for member in cluster:
        member.spawn()
    for member in cluster:
        member.wait_ready()


def start_cluster(cluster: Sequence[MemberProcess], *flags: str) -> list[MemberProcess]:
    """Bootstrap a new cluster from these members, and wait until all are healthy."""
    for member in cluster:
        member.flags += [*flags, f"--initial-cluster={format_initial_cluster(cluster)}"]
    start_members(cluster)
    return list(cluster)


def wait_for_cluster_version(member: MemberProcess) -> None:
    """Wait until the cluster version is set. With etcd, this can happen several seconds after the
    member becomes healthy."""
    wait_for(lambda: b"not_decided" not in member.http_get("/version")[1], "cluster version")


def wait_for_storage_version(member: MemberProcess) -> None:
    """Wait until the storage version is set. With etcd 3.7, this can take up to four seconds after
    startup."""
    wait_for(lambda: b'"storage":"3.7' in member.http_get("/version")[1], "storage version")


def add_member(
    new_member: MemberProcess, cluster: Sequence[MemberProcess], *, is_learner: bool = False
) -> None:
    """Add a member to the configuration without starting it."""
    wait_for_cluster_version(cluster[0])  # members cannot join until the version is set
    call_with_retry(
        cluster[0], MEMBER_ADD, "unhealthy", peerURLs=[new_member.peer_url], isLearner=is_learner
    )


def spawn_added_member(new_member: MemberProcess, cluster: Iterable[MemberProcess]) -> None:
    """Start a member that has already been added, without waiting for it to be ready."""
    new_member.initial_cluster = format_initial_cluster([*cluster, new_member])
    new_member.flags.append("--initial-cluster-state=existing")
    new_member.spawn()


def join_cluster(
    new_member: MemberProcess, cluster: Sequence[MemberProcess], *, is_learner: bool = False
) -> MemberProcess:
    """Add and start a member, and wait until it serves requests."""
    add_member(new_member, cluster, is_learner=is_learner)
    spawn_added_member(new_member, cluster)
    wait_for(
        lambda: new_member.name in get_learner_flags(cluster[0]),
        f"start of {new_member.name}",
        interval=0.1,
    )
    # Wait for the new member to respond. A learner can appear by name in the member list before it
    # has received the log and can serve requests.
    get_member_id(new_member)
    return new_member


def promote_learner(learner: MemberProcess, via: MemberProcess) -> None:
    """Promote a learner to a voter as soon as it has caught up."""
    call_with_retry(via, MEMBER_PROMOTE, "in sync with leader", ID=get_member_id(learner))
    wait_for_promotion(learner)


def wait_for_promotion(learner: MemberProcess) -> None:
    """Wait until the learner itself has applied its promotion. Other members may apply it
    earlier."""
    call_with_retry(learner, RANGE, "for learner", "UNAVAILABLE", key=b"x")


def get_learner_flags(member: MemberProcess) -> dict[str, bool]:
    """Return ``{name: is_learner}`` for all members that have started."""
    return {
        peer.name: peer.isLearner for peer in call_member(member, MEMBER_LIST).members if peer.name
    }


def get_member_id(member: MemberProcess) -> int:
    return int(call_with_retry(member, STATUS, "UNAVAILABLE").header.member_id)


def wait_for_leader(cluster: Iterable[MemberProcess]) -> MemberProcess:
    """Wait until all members agree on a leader, and return that member."""

    def find_agreed_leader() -> MemberProcess | None:
        statuses = {
            member: call_with_retry(member, STATUS, "UNAVAILABLE")
            for member in cluster
            if member.serving
        }
        leaders = {status.leader for status in statuses.values()}
        return next(
            (member for member in statuses if leaders == {statuses[member].header.member_id}), None
        )

    return wait_for(find_agreed_leader, "leader")


def sort_leader_first(cluster: Sequence[MemberProcess]) -> list[MemberProcess]:
    leader = wait_for_leader(cluster)
    return sorted(cluster, key=lambda member: member is not leader)


def move_leader(cluster: Iterable[MemberProcess], target: MemberProcess) -> None:
    def try_move_leader() -> bool:
        leader = wait_for_leader(cluster)
        if leader is not target:
            with suppress(RpcFailedError):
                call_member(leader, MOVE_LEADER, targetID=get_member_id(target), timeout=5)
        return leader is target

    wait_for(try_move_leader, f"transfer of leadership to {target.name}")


def assert_same_state(cluster: Iterable[MemberProcess]) -> int:
    """Check that all members reach the current revision with the same hash. Return the revision."""
    serving = [member for member in cluster if member.serving]
    revision = int(call_with_retry(serving[0], RANGE, "UNAVAILABLE", key=b"x").header.revision)
    hashes = {}
    for member in serving:
        # This read also waits until the member has applied any compactions.
        call_with_retry(member, RANGE, "UNAVAILABLE", key=b"x")
        hashes[member.name] = call_with_retry(
            member, HASH_KV, "UNAVAILABLE", revision=revision
        ).hash
    assert len(set(hashes.values())) == 1, hashes
    return revision


@contextmanager
def pause_members(*members: MemberProcess) -> Iterator[None]:
    for member in members:
        member.pause()
    try:
        yield
    finally:
        for member in members:
            member.resume()
