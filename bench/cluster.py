"""Start and manage a local three-member cluster of etcd or Kvorum."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

from google.protobuf.message import Message

from bench.loadgen.grpc_client import STATUS, GrpcClient, RpcError
from bench.loadgen.socket_loop import LoadError
from bench.process_usage import MemoryUsage, sum_memory_usage
from bench.server_process import (
    POLL_INTERVAL_SECONDS,
    START_TIMEOUT_SECONDS,
    MemberProcess,
    ServerExecutable,
)
from kvorum._wire.pb import etcdserverpb as pb

CLUSTER_SIZE: Final = 3
CLUSTER_FLAGS: Final = ("--heartbeat-interval=100", "--election-timeout=1000")
"""Raft timing in milliseconds. All members use the same values, so failover times are
comparable."""

MEMBER_ADD: Final = "/etcdserverpb.Cluster/MemberAdd"
MEMBER_REMOVE: Final = "/etcdserverpb.Cluster/MemberRemove"
RETRY_INTERVAL_SECONDS: Final = 0.05
"""How often to retry a membership change that the server has temporarily rejected."""

ResponseT = TypeVar("ResponseT", bound=Message)


class Cluster:
    """A three-member cluster. ``port`` is the leader's client port, and is updated by
    `wait_until_stable`."""

    def __init__(self, program: ServerExecutable, root: Path, flags: Sequence[str] = ()) -> None:
        self.program = program
        self._root = root
        self._flags = (*CLUSTER_FLAGS, *flags)
        self._leader_index = 0
        self._learner_count = 0
        self.members = [self._create_member(f"m{index}") for index in range(CLUSTER_SIZE)]
        for member in self.members:
            member.set_initial_cluster(self.members, "new")

    def _create_member(self, name: str) -> MemberProcess:
        return MemberProcess(self.program, self._root / name, self._flags, name)

    @property
    def leader(self) -> MemberProcess:
        return self.members[self._leader_index]

    @property
    def followers(self) -> list[MemberProcess]:
        return [member for member in self.members if member is not self.leader]

    @property
    def port(self) -> int:
        return self.leader.port

    @property
    def ports(self) -> Sequence[int]:
        """The client ports of all members, starting with the leader's."""
        return [self.port, *(member.port for member in self.followers)]

    @property
    def pids(self) -> Sequence[int]:
        return [member.pid for member in self.members]

    def start(self) -> float:
        """Start all members, and return how many seconds it took for all of them to serve a
        linearizable read."""
        started_at = time.perf_counter()
        for member in self.members:
            member.spawn()
        for member in self.members:
            member.wait_until_ready()
        return time.perf_counter() - started_at

    def wait_until_stable(self) -> None:
        """Find the leader, and wait until all followers have caught up with it."""
        self._leader_index = self._find_leader()
        for follower in self.followers:
            self._wait_for_catch_up(follower)

    def _find_leader(self) -> int:
        deadline = time.perf_counter() + START_TIMEOUT_SECONDS
        while time.perf_counter() < deadline:
            for index, member in enumerate(self.members):
                status = get_member_status(member)
                if status.leader == status.header.member_id:
                    return index
            time.sleep(POLL_INTERVAL_SECONDS)
        raise LoadError(f"{self.program.label} has no leader")

    def _wait_for_catch_up(self, member: MemberProcess) -> None:
        """Wait until a member reaches the leader's current applied index. Comparing revisions is
        unreliable: before 3.5.3, etcd can permanently lose a write if it is killed under load."""
        target = get_member_status(self.leader).raftAppliedIndex
        deadline = time.perf_counter() + START_TIMEOUT_SECONDS
        while get_member_status(member).raftAppliedIndex < target:
            if time.perf_counter() > deadline:
                raise LoadError(f"{member.name} of {self.program.label} did not catch up")
            time.sleep(POLL_INTERVAL_SECONDS)

    def stop(self) -> float:
        """Stop all members, and return the elapsed time in seconds."""
        started_at = time.perf_counter()
        for member in self.members:
            member.stop()
        return time.perf_counter() - started_at

    def stop_and_delete(self) -> None:
        for member in self.members:
            member.stop_and_delete()
        shutil.rmtree(self._root, ignore_errors=True)

    def read_memory_usage(self) -> MemoryUsage:
        """Return the total memory usage of all members."""
        return sum_memory_usage(member.read_memory_usage() for member in self.members)

    def read_database_sizes(self) -> dict[str, float]:
        return self.leader.read_database_sizes()

    def add_learner(self) -> tuple[int, MemberProcess]:
        """Add a learner to the cluster, but do not start its process. Return (member ID,
        member)."""
        learner = self._create_member(f"learner{self._learner_count}")
        self._learner_count += 1
        learner.set_initial_cluster([*self.members, learner], "existing")
        request = pb.MemberAddRequest(peerURLs=[learner.peer_url], isLearner=True)
        response = self._change_membership(MEMBER_ADD, request, pb.MemberAddResponse)
        return int(response.member.ID), learner

    def _change_membership(
        self, path: str, request: Message, response_type: type[ResponseT]
    ) -> ResponseT:
        """Send a membership change, with retries. etcd rejects changes until the members have been
        connected for long enough."""
        deadline = time.perf_counter() + START_TIMEOUT_SECONDS
        while True:
            try:
                return run_with_client(
                    self.port, lambda client: client.call(path, request, response_type)
                )
            except RpcError as error:
                if "unhealthy" not in error.message or time.perf_counter() > deadline:
                    raise
                time.sleep(RETRY_INTERVAL_SECONDS)


def get_member_status(member: MemberProcess) -> pb.StatusResponse:
    """Return a member's status, or a placeholder if the member is not responding yet. Raises
    LoadError if the process has exited."""
    member.raise_if_exited()
    try:
        return run_with_client(
            member.port, lambda client: client.call(STATUS, pb.StatusRequest(), pb.StatusResponse)
        )
    except (OSError, LoadError, RpcError):
        return pb.StatusResponse(leader=1)


ResultT = TypeVar("ResultT")


def run_with_client(port: int, action: Callable[[GrpcClient], ResultT]) -> ResultT:
    """Call ``action`` with a new client, and close the client afterward."""
    client = GrpcClient(port)
    try:
        return action(client)
    finally:
        client.close()
