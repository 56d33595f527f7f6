"""Tests that lock and election requests wait in the same queue, whether they are made through
Kvorum, etcd or etcdctl."""

from __future__ import annotations

import asyncio
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from harness.async_runner import async_test
from harness.etcdctl_cluster_runner import ClusterEtcdctlRunner
from harness.grpc_client import (
    LEASE_GRANT,
    LEASE_REVOKE,
    LOCK,
    RANGE,
    UNLOCK,
    GrpcClient,
    RpcFailedError,
    RpcMethod,
    RpcResult,
)
from harness.member_process import MemberFactory
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from harness.server_binaries import EtcdBinaries
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import v3electionpb as electionpb
from tests.integration.member.api.test_lock_election_rpcs import wait_for_queue_length
from tests.integration.operations.proxy.proxy_harness import enable_auth, log_in

CLIENT_COUNT = 10
ROUNDS_PER_CLIENT = 3
CAMPAIGN = RpcMethod(
    "/v3electionpb.Election/Campaign", electionpb.CampaignRequest, electionpb.CampaignResponse
)
RESIGN = RpcMethod(
    "/v3electionpb.Election/Resign", electionpb.ResignRequest, electionpb.ResignResponse
)


class AcquiredLockOrLeadership(NamedTuple):
    """A lock that a client holds, or an election that it has won. Calling ``release`` unlocks or
    resigns."""

    key: bytes
    release: Callable[[], object]


class LockWorkload:
    """Clients that compete for a lock and record who holds it. The queue is ordered by revision."""

    def __init__(self, side: ClusterEtcdctlRunner) -> None:
        self.side = side
        self.holders: list[int] = []
        self.holder_revisions: list[int] = []
        self._mutex = threading.Lock()
        self.clients = {name: GrpcClient(member.endpoint) for name, member in side.members.items()}

    def call(self, first_member: int, rpc: RpcMethod, **fields: Any) -> Any:
        """Try each member, starting at index `first_member`, and return the first response."""
        message = rpc.request(**fields).SerializeToString()
        names = "abc"

        def try_members() -> RpcResult | None:
            for offset in range(3):
                name = names[(first_member + offset) % 3]
                if self.side.members[name].running:
                    reply = self.clients[name].call_raw(rpc.path, message)
                    # An earlier attempt may have taken effect just before its member was killed.
                    if reply.ok or "not found" in reply.details or "exists" in reply.details:
                        return reply
            return None

        reply = wait_for(try_members, f"a response to {rpc.path}", timeout=40)
        return rpc.response.FromString(reply.body)

    # A lock and an election with the same name share one queue.

    def lock(self, first_member: int, lease: int) -> AcquiredLockOrLeadership:
        key = self.call(first_member, LOCK, name=b"l", lease=lease).key
        return AcquiredLockOrLeadership(key, lambda: self.call(first_member, UNLOCK, key=key))

    def campaign(self, first_member: int, lease: int) -> AcquiredLockOrLeadership:
        leader = self.call(first_member, CAMPAIGN, name=b"l", lease=lease).leader
        return AcquiredLockOrLeadership(
            leader.key, lambda: self.call(first_member, RESIGN, leader=leader)
        )

    def list_queue(self) -> Any:
        """Return the keys in queue order. A key stays in the queue only while its lease is
        alive."""
        order = {"sort_target": pb.RangeRequest.CREATE, "sort_order": pb.RangeRequest.ASCEND}
        return self.call(0, RANGE, key=b"l/", range_end=b"l0", **order).kvs

    def wait_for_queue_length(self, length: int) -> None:
        wait_for(lambda: len(self.list_queue()) == length, f"{length} keys in the queue")

    def verify_holder(self, held_lock: AcquiredLockOrLeadership) -> int:
        """Assert that the holder is first in the queue, and return its key's create revision."""
        oldest = self.list_queue()[0]
        assert oldest.key == held_lock.key
        return int(oldest.create_revision)

    def run_client(self, number: int) -> None:
        """Repeatedly acquire the lock, then either release it or revoke its lease."""
        acquire = self.campaign if number % 2 else self.lock
        for round_ in range(ROUNDS_PER_CLIENT):
            lease = 1000 * (number + 1) + round_
            self.call(number, LEASE_GRANT, ID=lease, TTL=120)
            held_lock = acquire(number, lease)
            self.record_holder(number, self.verify_holder(held_lock))
            time.sleep(0.002)  # hold the lock long enough to notice if another client also holds it
            self.holders.remove(number)
            if (number + round_) % 3:
                held_lock.release()
            else:
                self.call(number, LEASE_REVOKE, ID=lease)

    def record_holder(self, number: int, revision: int) -> None:
        with self._mutex:
            assert self.holders == [], f"{number} acquired a lock held by {self.holders}"
            self.holders.append(number)
            self.holder_revisions.append(revision)


def run_clients(workload: LockWorkload, inject_fault: Callable[[], object]) -> None:
    with ThreadPoolExecutor(CLIENT_COUNT) as pool:
        futures = [pool.submit(workload.run_client, number) for number in range(CLIENT_COUNT)]
        inject_fault()
        for future in futures:
            future.result(timeout=90)


@pytest.mark.parametrize("leader", ["a", "b"])
def test_lock_stays_exclusive_and_fair_when_leader_is_killed(
    mixed_cluster: ClusterEtcdctlRunner, leader: str
) -> None:
    """There are never two holders, and clients acquire the lock in revision order."""
    mixed_cluster.make_leader(leader)
    workload = LockWorkload(mixed_cluster)

    def kill_leader() -> None:
        wait_for(
            lambda: len(workload.holder_revisions) > CLIENT_COUNT,
            "the first acquisitions",
            timeout=60,
        )
        mixed_cluster.members[leader].kill()

    run_clients(workload, kill_leader)
    assert len(workload.holder_revisions) == CLIENT_COUNT * ROUNDS_PER_CLIENT
    assert workload.holder_revisions == sorted(workload.holder_revisions)


def test_all_client_types_share_one_queue(
    mixed_cluster: ClusterEtcdctlRunner, etcd35: EtcdBinaries
) -> None:
    """A waiter acquires the lock once every client ahead of it has released the lock or lost its
    lease."""
    workload = LockWorkload(mixed_cluster)
    for lease in range(1, 6):
        workload.call(0, LEASE_GRANT, ID=lease, TTL=120)

    with ThreadPoolExecutor(CLIENT_COUNT) as pool, ExitStack() as processes:

        def acquire_with_etcdctl(
            member: str, *args: str, crashes: bool = False
        ) -> AcquiredLockOrLeadership:
            command = [str(etcd35.etcdctl), f"--endpoints={mixed_cluster.members[member].endpoint}"]
            process = processes.enter_context(
                subprocess.Popen([*command, *args], stdout=subprocess.PIPE, text=True)
            )
            processes.callback(process.kill)
            assert process.stdout is not None
            key = process.stdout.readline().strip().encode()
            return AcquiredLockOrLeadership(key, process.kill if crashes else process.terminate)

        waiters = []
        for acquire in (  # a and c run Kvorum, b runs etcd
            lambda: workload.lock(0, 1),
            lambda: acquire_with_etcdctl("b", "lock", "l", "--ttl=2", crashes=True),
            lambda: workload.campaign(1, 2),
            lambda: acquire_with_etcdctl("a", "elect", "l", "somebody"),
            lambda: workload.lock(1, 3),
            lambda: acquire_with_etcdctl("c", "lock", "l", "--ttl=2", crashes=True),
            lambda: workload.campaign(2, 4),
            lambda: acquire_with_etcdctl("b", "elect", "l", "somebody"),
        ):
            waiters.append(pool.submit(acquire))
            workload.wait_for_queue_length(len(waiters))
        workload.call(0, LEASE_GRANT, ID=99, TTL=2)
        expiring_waiter = pool.submit(workload.clients["c"].call, LOCK, name=b"l", lease=99)
        wait_for(
            lambda: expiring_waiter.done() or len(workload.list_queue()) > len(waiters),
            "the waiter to be queued",
        )
        waiters.append(pool.submit(workload.lock, 0, 5))
        with pytest.raises(RpcFailedError, match="session is expired"):
            expiring_waiter.result(timeout=60)
        workload.wait_for_queue_length(len(waiters))

        revisions = []
        for number, future in enumerate(waiters, 1):
            held_lock = future.result(timeout=60)
            revisions.append(workload.verify_holder(held_lock))
            assert not any(later.done() for later in waiters[number:])
            held_lock.release()
        assert revisions == sorted(revisions)


@async_test
async def test_members_agree_on_cleanup_of_waiter_that_lost_its_permission(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    """This release of etcd checks no permissions in nested transactions, but Kvorum does."""
    cluster = [members(kvorum, name="a"), members(etcd35.etcd, name="b")]
    ours, theirs = start_cluster(cluster, "--bcrypt-cost=4")
    await enable_auth(ours)
    queue = {"key": b"l/", "range_end": b"l0"}
    async with await log_in(ours, "root") as root, await log_in(ours, "a") as user:
        await root("RoleGrantPermission", name="a", perm={"permType": "READWRITE", **queue})
        await root("Lock", name=b"l")
        lease = (await user("LeaseGrant", TTL=600)).ID
        waiter = asyncio.create_task(user("Lock", name=b"l", lease=lease))
        await wait_for_queue_length(root, b"l", 2)
        await root("RoleGrantPermission", name="a", perm={"permType": "READ", **queue})
        waiter.cancel()
        for _ in range(2):  # the second put follows the cleanup
            await user.put(b"a")
        async with await log_in(theirs, "root") as other:
            assert (await root("Range", **queue)).kvs == (await other("Range", **queue)).kvs
