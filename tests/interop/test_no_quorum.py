"""Compare how Kvorum and etcd 3.7 respond to each RPC when the cluster has lost its quorum.

Clients depend on the status code. For example, etcd's Go client repeats a write that fails with
DEADLINE_EXCEEDED.
"""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from harness.grpc_client import LEASE_GRANT, STATUS, GrpcClient
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from kvorum._member.api.method_table import METHODS, StreamingKind
from kvorum._wire.pb import etcdserverpb as pb

# On a busy machine, slow password hashing would make the client time out first.
FLAGS = ("--heartbeat-interval=50", "--bcrypt-cost=4")
KEY = {"key": b"k"}
PUT = pb.RequestOp(request_put=pb.PutRequest(key=b"k"))
GET = pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))
USER, ROLE = {"name": "u"}, {"role": "r"}

# MemberRemove and MemberUpdate are omitted because etcd has no server-side timeout for them.
REQUESTS: dict[str, list[dict[str, Any]]] = {
    "Range": [KEY, {**KEY, "serializable": True}],
    "RangeStream": [KEY],
    "Put": [KEY],
    "DeleteRange": [KEY],
    "Txn": [{"success": [PUT]}, {"success": [GET]}],
    "Compact": [{"revision": 1}],
    "LeaseGrant": [{"TTL": 9}],
    "LeaseRevoke": [{"ID": 7}],
    "LeaseKeepAlive": [{"ID": 7}],
    "LeaseTimeToLive": [{"ID": 7}],
    "LeaseLeases": [{}],
    "MemberAdd": [{"peerURLs": ["http://127.0.0.1:9"]}],
    "MemberPromote": [{"ID": 9}],
    "MemberList": [{"linearizable": True}, {}],
    "Alarm": [{}, {"action": pb.AlarmRequest.ACTIVATE, "alarm": pb.NOSPACE}],
    "HashKV": [{}],
    "MoveLeader": [{"targetID": 9}],
    "Downgrade": [
        {"action": action, "version": "3.6.0"}
        for action in pb.DowngradeRequest.DowngradeAction.values()
    ],
    "AuthEnable": [{}],
    "AuthDisable": [{}],
    "AuthStatus": [{}],
    "Authenticate": [{**USER, "password": "p"}],
    "UserAdd": [{**USER, "password": "p"}],
    "UserGet": [USER],
    "UserList": [{}],
    "UserDelete": [USER],
    "UserChangePassword": [{**USER, "password": "p"}],
    "UserGrantRole": [{"user": "u", **ROLE}],
    "UserRevokeRole": [{**USER, **ROLE}],
    "RoleAdd": [{"name": "r"}],
    "RoleGet": [ROLE],
    "RoleList": [{}],
    "RoleDelete": [ROLE],
    "RoleGrantPermission": [{"name": "r", "perm": {"key": b"k"}}],
    "RoleRevokePermission": [{**ROLE, "key": b"k"}],
    "Lock": [{"name": b"l"}, {"name": b"l", "lease": 7}],
    "Unlock": [KEY],
    "Campaign": [{"name": b"e"}, {"name": b"e", "lease": 7}],
    "Proclaim": [{"leader": {"name": b"e", "key": b"e/1", "rev": 1, "lease": 7}}],
    "Leader": [{"name": b"e"}],
    "Resign": [{"leader": {"name": b"e", "key": b"e/1", "rev": 1, "lease": 7}}],
}

KEEPALIVE_LABEL = f"LeaseKeepAlive {REQUESTS['LeaseKeepAlive'][0]}"

GATEWAY_REQUESTS = [
    ("/v3/kv/put", {}),
    ("/v3/kv/range", {}),
    ("/v3/lease/grant", {}),
]


def call_rpc(client: GrpcClient, rpc: Any, fields: dict[str, Any]) -> tuple[str, str]:
    send = client.call_raw if rpc.kind is StreamingKind.UNARY else client.get_first_stream_response
    reply = send(rpc.path, rpc.request(**fields).SerializeToString())
    return reply.code, reply.details


def call_gateway(member: MemberProcess, path: str, headers: dict[str, str]) -> tuple[str, str]:
    connection = HTTPConnection("127.0.0.1", member.client_port, timeout=30)
    connection.request("POST", path, json.dumps({"key": "aw=="} if "kv" in path else {}), headers)
    response = connection.getresponse()
    body = json.loads(response.read())
    connection.close()
    return f"{response.status} {body['code']}", body["message"]


def call_all_methods(member: MemberProcess, client: GrpcClient) -> dict[str, tuple[str, str]]:
    """Send all requests concurrently and return the status of each."""
    with ThreadPoolExecutor(100) as pool:
        futures = {
            f"{rpc.name} {fields}": pool.submit(call_rpc, client, rpc, fields)
            for rpc in METHODS.values()
            for fields in REQUESTS.get(rpc.name, [])
        }
        for path, headers in GATEWAY_REQUESTS:
            futures[f"{path} {headers}"] = pool.submit(call_gateway, member, path, headers)
        return {name: future.result() for name, future in futures.items()}


def collect_statuses_without_quorum(
    members: MemberFactory, binary: Path, scenario: str
) -> dict[str, tuple[str, str]]:
    """Kill one member of a two-member cluster and return the survivor's response statuses."""
    pair = [members(binary, name=name) for name in "ab"]
    # In the "meanwhile" scenarios, all requests must arrive before the survivor notices that its
    # peer is gone. A longer election timeout ensures this even on a busy machine.
    start_cluster(pair, *FLAGS, f"--election-timeout={2000 if 'meanwhile' in scenario else 500}")
    clients = [GrpcClient(member.endpoint).wait_connected() for member in pair]
    # Unlike etcd, Kvorum needs a quorum to report a lease as missing.
    clients[0].call(LEASE_GRANT, ID=7, TTL=600)
    status = clients[0].call(STATUS)
    leader = int(status.leader != status.header.member_id)
    survivor = 1 - leader if scenario == "the leader is lost meanwhile" else leader
    pair[1 - survivor].kill()
    if scenario == "there is no leader":
        wait_for(lambda: not clients[survivor].call(STATUS).leader, "no leader")
    statuses = call_all_methods(pair[survivor], clients[survivor])
    for client in clients:
        client.close()
    return statuses


@pytest.mark.parametrize(
    "scenario",
    ["there is no leader", "the leader is lost meanwhile", "a leader steps down meanwhile"],
)
def test_statuses_without_quorum_match_etcd(
    members: MemberFactory, kvorum: Path, etcd37_binary: Path, scenario: str
) -> None:
    with ThreadPoolExecutor(2) as pool:
        etcd_future = pool.submit(collect_statuses_without_quorum, members, etcd37_binary, scenario)
        kvorum_future = pool.submit(collect_statuses_without_quorum, members, kvorum, scenario)
    expected, actual = etcd_future.result(), kvorum_future.result()
    if scenario == "a leader steps down meanwhile":
        # Each response is valid. In both etcd and Kvorum, the leader checks for a quorum before
        # renewing a lease only if it has reason to doubt its leadership, and that depends on how
        # busy the machine is. If it steps down during that check, it waits for another leader.
        allowed = {
            ("OK", ""),
            ("UNKNOWN", "not a primary lessor"),
            ("UNAVAILABLE", "etcdserver: no leader"),
        }
        assert {statuses.pop(KEEPALIVE_LABEL) for statuses in (expected, actual)} <= allowed
    differences = {
        name: (status, expected[name])
        for name, status in actual.items()
        if status != expected[name]
    }
    assert differences == {}
