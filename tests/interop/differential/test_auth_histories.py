"""Applies random changes to users and roles in a cluster of etcd and Kvorum. Both members must
store the same records, grant the same access, and end up with the same keys."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from harness.grpc_client import (
    AUTH_ENABLE,
    AUTHENTICATE,
    COMPACT,
    DELETE_RANGE,
    HASH_KV,
    PUT,
    RANGE,
    ROLE_ADD,
    GrpcClient,
    RpcMethod,
    RpcResult,
    make_rpc_method,
)
from harness.member_process import MemberFactory
from harness.process_cluster import move_leader, start_cluster, wait_for_cluster_version
from kvorum._wire.bolt.reader import BoltFile
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb

AUTH = {
    name: make_rpc_method("Auth", name, f"Auth{name}")
    for name in (
        *("UserAdd", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole"),
        *("RoleDelete", "RoleGrantPermission", "RoleRevokePermission"),
    )
}
# Their order differs between UTF-8 and UTF-16.
ROLES = ("app", "App", "\uff5e", "\U0001f600")
USERS = ("alice", "b\xf6b")
KEYS = (b"\0", b"a", b"a\0", b"a/", b"a/1", b"b", b"c", b"d", b"e", b"\x80", b"\xff", b"\xff\xff")
HASHES = ("QUJD", "QUI=", "QUJ=", "QUJD=", "QUJD====", "QQ==QQ==", "QQ", "QU\nJD", "QU JD", "\xe4")
UNKNOWN_FIELD = b"\x78\x01"
USER_OPTIONS = (None, {}, {"no_password": True}, authpb.UserAddOptions.FromString(UNKNOWN_FIELD))
BUCKETS = (b"auth", b"authUsers", b"authRoles")
Request = tuple[RpcMethod, dict[str, Any]]


def pick_range(rng: random.Random, keys: Sequence[bytes] = KEYS) -> dict[str, bytes]:
    key = rng.choice(keys)
    ends = (b"", b"\0", key + b"\0", key + bytes([rng.randrange(8)]), rng.choice(KEYS))
    return {"key": key, "range_end": rng.choice(ends)}


def generate_changes(rng: random.Random) -> Iterator[Request]:
    for role in ROLES:
        yield ROLE_ADD, {"name": role}
    for user in USERS:
        yield AUTH["UserAdd"], {"name": user, "password": "pw"}
        yield AUTH["UserGrantRole"], {"user": user, "role": ROLES[0]}
    keys = rng.sample(KEYS, rng.choice((2, 4, len(KEYS))))
    for _ in range(rng.choice((30, 50, 100))):
        user, role = rng.choice(USERS), rng.choices(ROLES, (30, 1, 1, 1))[0]
        permission = authpb.Permission(
            permType=rng.choices((0, 1, 2, 7), (9, 9, 9, 1))[0], **pick_range(rng, keys)
        )
        if rng.random() < 0.05:
            permission.MergeFromString(UNKNOWN_FIELD)
        other_role, options = rng.choice(ROLES), rng.choice(USER_OPTIONS)
        choices = (
            (80, "RoleGrantPermission", {"name": role, "perm": permission}),
            (4, "RoleRevokePermission", {"role": role, **pick_range(rng, keys)}),
            (5, "UserGrantRole", {"user": user, "role": other_role}),
            (1, "UserRevokeRole", {"name": user, "role": other_role}),
            (0.5, "RoleDelete", {"role": other_role}),
            (3, "UserAdd", {"name": "other", "password": "pw", "options": options}),
            (3, "UserChangePassword", {"name": "other", "hashedPassword": rng.choice(HASHES)}),
            (1, "UserDelete", {"name": "other"}),
        )
        _, name, fields = rng.choices(choices, [weight for weight, _, _ in choices])[0]
        yield AUTH[name], fields


class MixedCluster:
    def __init__(self, clients: list[GrpcClient], directory: Path) -> None:
        self.clients, self.directory = clients, directory
        self.tokens: dict[str, str] = {}

    def send(self, client: GrpcClient, user: str, rpc: RpcMethod, /, **fields: Any) -> RpcResult:
        metadata = [("token", self.tokens[user])] if user in self.tokens else []
        request = rpc.request(**fields).SerializeToString()
        result = client.call_raw(rpc.path, request, metadata=metadata)
        assert result.code not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "UNAUTHENTICATED"), result
        return result

    def call(self, client: GrpcClient, rpc: RpcMethod, **fields: Any) -> Any:
        result = self.send(client, "root", rpc, **fields)
        assert result.ok, result
        return rpc.response.FromString(result.body)

    def log_in(self, user: str) -> None:
        response = self.clients[0].call(AUTHENTICATE, name=user, password="pw")
        self.tokens[user] = response.token

    def catch_up(self) -> int:
        """Wait until both members have applied everything, and return the revision."""
        revisions = {self.call(one, RANGE, key=b"x").header.revision for one in self.clients}
        assert len(revisions) == 1, "only one member has applied a write"
        return revisions.pop()

    def read_records(self, client: GrpcClient) -> dict[bytes, dict[bytes, bytes]]:
        chunks = client.collect_stream(
            "/etcdserverpb.Maintenance/Snapshot", b"", metadata=[("token", self.tokens["root"])]
        )
        path = self.directory / "snapshot.db"
        path.write_bytes(b"".join(pb.SnapshotResponse.FromString(one).blob for one in chunks))
        with BoltFile(path) as file:
            return {bucket: dict(file.items(bucket)) for bucket in BUCKETS}


def check_history(cluster: MixedCluster, rng: random.Random) -> None:
    etcd, kvorum = cluster.clients
    for rpc, fields in generate_changes(rng):
        cluster.send(rng.choice(cluster.clients), "root", rpc, **fields)
    cluster.catch_up()
    assert cluster.read_records(kvorum) == cluster.read_records(etcd)
    for user in USERS:
        cluster.log_in(user)
        cluster.catch_up()
        for _ in range(6):
            keys = pick_range(rng)
            expected, actual = (
                cluster.send(client, user, RANGE, serializable=True, **keys)[1:]
                for client in cluster.clients
            )
            assert actual == expected, (user, keys)
            # Each member decides by itself whether to apply these.
            cluster.send(rng.choice(cluster.clients), user, PUT, key=rng.choice(KEYS))
            cluster.send(rng.choice(cluster.clients), user, DELETE_RANGE, **pick_range(rng))
    cluster.call(etcd, PUT, key=b"x")
    revision = cluster.catch_up()
    assert len({cluster.call(one, HASH_KV, revision=revision).hash for one in cluster.clients}) == 1
    cluster.call(etcd, COMPACT, revision=revision)
    for user in (*USERS, "other"):
        cluster.send(etcd, "root", AUTH["UserDelete"], name=user)
    for role in ROLES:
        cluster.send(etcd, "root", AUTH["RoleDelete"], role=role)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [8, pytest.param(500, marks=pytest.mark.long)])
@pytest.mark.parametrize("leader", ["etcd", "kvorum"])
def test_users_and_roles_match_etcd(
    members: MemberFactory,
    etcd37_binary: Path,
    kvorum: Path,
    tmp_path: Path,
    seed: int,
    count: int,
    leader: str,
) -> None:
    pair = start_cluster(
        [members(etcd37_binary, name="etcd"), members(kvorum, name="kvorum")],
        *("--bcrypt-cost=4", "--log-level=error", "--unsafe-no-fsync", "--auth-token-ttl=3600"),
        *("--heartbeat-interval=200", "--election-timeout=2000"),
    )
    wait_for_cluster_version(pair[0])
    move_leader(pair, next(member for member in pair if member.name == leader))
    with GrpcClient(pair[0].endpoint) as etcd, GrpcClient(pair[1].endpoint) as other:
        cluster = MixedCluster([etcd, other], tmp_path)
        etcd.call(AUTH["UserAdd"], name="root", password="pw")
        etcd.call(AUTH["UserGrantRole"], user="root", role="root")
        etcd.call(AUTH_ENABLE)
        cluster.log_in("root")
        # A Kvorum leader removes the unknown field from the entry that etcd forwards.
        cluster.call(etcd, AUTH["UserAdd"], name="new", password="pw", options=USER_OPTIONS[-1])
        for number in range(count):
            check_history(cluster, random.Random(f"{seed} {leader} {number}"))
