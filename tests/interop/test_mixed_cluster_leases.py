"""Tests lease renewals in a cluster of Kvorum and etcd, with TLS and authentication."""

from __future__ import annotations

import queue
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.auth_enabled_member import auth_rpc
from harness.certificates import CertificateAuthority
from harness.grpc_client import (
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    MOVE_LEADER,
    GrpcClient,
    RpcResult,
)
from harness.member_process import MemberFactory
from harness.process_cluster import call_member, get_member_id, move_leader, start_cluster
from harness.server_binaries import EtcdBinaries
from kvorum._wire.pb import etcdserverpb as pb

GRANTED_LEASES = range(600, 620)
"""Each lease's TTL is its ID."""
RENEWALS = [*GRANTED_LEASES, 9] * 5


def renew_all(client: GrpcClient, metadata: list[tuple[str, str]]) -> None:
    """Send `RENEWALS` on one stream, and check the responses."""
    results: queue.SimpleQueue[bytes | RpcResult] = queue.SimpleQueue()
    stream = client.open_stream(KEEP_ALIVE_PATH, metadata=metadata)
    with closing(stream.start(results.put, results.put)):
        for lease in RENEWALS:
            stream.send(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
        for lease in RENEWALS:
            result = results.get(timeout=60)
            assert isinstance(result, bytes), result
            response = pb.LeaseKeepAliveResponse.FromString(result)
            assert (lease, lease if lease in GRANTED_LEASES else 0) == (response.ID, response.TTL)


@pytest.mark.slow
@pytest.mark.etcd
def test_renewals_continue_while_leadership_moves_between_kvorum_and_etcd(
    members: MemberFactory, kvorum: Path, etcd37: EtcdBinaries, tmp_path: Path
) -> None:
    ca = CertificateAuthority(tmp_path)
    pair = ca.issue("peer")
    cluster = [members(kvorum, name="a"), members(kvorum, name="b"), members(etcd37.etcd, name="c")]
    for member in cluster:
        member.enable_peer_tls(pair, ca.ca_file)
    start_cluster(cluster, "--bcrypt-cost=4")
    ids = [get_member_id(member) for member in cluster]
    move_leader(cluster, cluster[0])
    for lease in GRANTED_LEASES:
        call_member(cluster[0], LEASE_GRANT, ID=lease, TTL=lease)
    call_member(cluster[0], auth_rpc("UserAdd"), name="root", password="pw")
    call_member(cluster[0], auth_rpc("UserGrantRole"), user="root", role="root")
    call_member(cluster[0], auth_rpc("AuthEnable"))
    token = call_member(cluster[0], auth_rpc("Authenticate"), name="root", password="pw").token
    metadata = [("token", token)]
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        clients = [stack.enter_context(GrpcClient(member.endpoint)) for member in cluster]
        for leader, successor in ((0, 1), (1, 2), (2, 0)):
            request = pb.MoveLeaderRequest(targetID=ids[successor]).SerializeToString()
            move = pool.submit(
                clients[leader].call_raw, MOVE_LEADER.path, request, metadata=metadata
            )
            # etcd fails the renewals of its own clients while it gives up the leadership.
            while not move.done():
                list(pool.map(renew_all, clients[:2], [metadata] * 2))
            assert move.result().ok, move.result()
            list(pool.map(renew_all, clients, [metadata] * 3))
