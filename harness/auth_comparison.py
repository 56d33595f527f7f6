"""Runs etcd and Kvorum with the same set of users, so that the two servers' responses can be
compared."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import grpc

from harness.auth_requests import PASSWORD, USER_PERMISSIONS, USERS, RequestWithCaller
from harness.certificates import CertificateAuthority
from harness.grpc_client import GrpcClient, RpcResult
from harness.member_process import MemberFactory, MemberProcess
from harness.process_cluster import start_members
from harness.server_binaries import get_etcd_major_minor
from kvorum._member.api.method_table import METHODS, StreamingKind
from kvorum._wire.bolt.reader import BoltFile
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb

SERVER_FLAGS: Final = ["--bcrypt-cost=4", "--unsafe-no-fsync", "--log-level=error"]
_AUTH_PREFIX: Final = "/etcdserverpb.Auth/"
_STATUS_ONLY_METHODS: Final = frozenset(
    ("Status", "Hash", "Snapshot", "Authenticate", "MemberList", "MemberAdd", "LeaseLeases")
)
"""Methods whose response bodies are not compared, because they contain server-specific values such
as ports and sizes."""


class AuthTestServer:
    """A server and its clients. ``tokens`` maps each caller to its auth token."""

    def __init__(self, member: MemberProcess, tokens: Mapping[str, str]) -> None:
        self.member = member
        self.client = GrpcClient(member.endpoint).wait_connected()
        self.version = get_etcd_major_minor(member.binary)
        self.tokens = dict(tokens)
        self._cert_clients: dict[str, GrpcClient] = {}

    def add_certificate_client(self, caller: str, credentials: grpc.ChannelCredentials) -> None:
        """Add a caller that authenticates with a client certificate instead of a token."""
        self._cert_clients[caller] = GrpcClient(self.member.endpoint, credentials).wait_connected()

    def set_up_auth(self) -> None:
        """Create the test users and roles, enable auth, and log in as each user."""
        for name in USERS:
            options = authpb.UserAddOptions()
            self.call_auth_as_root("UserAdd", name=name, password=PASSWORD, options=options)
        self.call_auth_as_root("UserGrantRole", user="root", role="root")
        for name, (kind, key, end) in USER_PERMISSIONS.items():
            permission = authpb.Permission(permType=kind, key=key, range_end=end)
            self.call_auth_as_root("RoleAdd", name=name)
            self.call_auth_as_root("RoleGrantPermission", name=name, perm=permission)
            self.call_auth_as_root("UserGrantRole", user=name, role=name)
        self.call_auth_as_root("AuthEnable")
        for name in USERS:
            self.tokens.setdefault(name, self.log_in(name))
        self.call_auth_as_root("UserDelete", name="deleted")

    def call_auth_as_root(self, method: str, **fields: Any) -> Any:
        """Call an Auth method as root, and assert that it succeeds."""
        rpc = METHODS[_AUTH_PREFIX + method]
        reply = self.send_request(RequestWithCaller("root", rpc.path, rpc.request(**fields)))
        assert reply.ok, (method, fields, reply)
        return rpc.response.FromString(reply.body)

    def log_in(self, name: str) -> str:
        return str(self.call_auth_as_root("Authenticate", name=name, password=PASSWORD).token)

    def send_request(self, case: RequestWithCaller) -> RpcResult:
        token = self.tokens.get(case.caller)
        metadata = [("token", token)] if token is not None else []
        message = case.request.SerializeToString()
        client = self._cert_clients.get(case.caller, self.client)
        if METHODS[case.path].kind is StreamingKind.UNARY:
            return client.call_raw(case.path, message, metadata=metadata)
        return client.get_first_stream_response(case.path, message, metadata=metadata)

    def dump_auth_buckets(self) -> dict[str, list[tuple[bytes, bytes]]]:
        """Take a snapshot and return its auth buckets. Only the prefix of each password hash is
        kept, because the rest depends on a random salt."""
        path = "/etcdserverpb.Maintenance/Snapshot"
        metadata = [("token", self.tokens["root"])]
        parts = self.client.collect_stream(path, b"", metadata=metadata)
        blobs = [pb.SnapshotResponse.FromString(part).blob for part in parts[:-1]]
        file = self.member.directory / "records.db"
        file.write_bytes(b"".join(blobs))
        buckets = read_buckets(file, (b"auth", b"authUsers", b"authRoles"))
        buckets["authUsers"] = [
            (key, _strip_password_hash(value)) for key, value in buckets["authUsers"]
        ]
        return buckets

    def restart(self) -> None:
        """Restart the server and log in again, because simple tokens do not survive a restart."""
        self.client.close()
        self.member.stop()
        self.member.start()
        self.client = GrpcClient(self.member.endpoint).wait_connected()
        del self.tokens["root"]
        for name in ("root", *(name for name in USER_PERMISSIONS if name in self.tokens)):
            self.tokens[name] = self.log_in(name)


def _strip_password_hash(record: bytes) -> bytes:
    user = authpb.User.FromString(record)
    user.password = user.password[:7]
    return user.SerializeToString()


def read_buckets(file: Path, names: tuple[bytes, ...]) -> dict[str, list[tuple[bytes, bytes]]]:
    with BoltFile(file) as database:
        return {name.decode(): list(database.items(name)) for name in names}


def normalize_response(path: str, reply: RpcResult) -> tuple[str, str, str]:
    """Return the parts of a response that must match between the servers."""
    rpc = METHODS[path]
    if not reply.ok or rpc.name in _STATUS_ONLY_METHODS:
        return reply.code, reply.details, ""
    message: Any = rpc.response.FromString(reply.body)
    parts = [message.range_response if rpc.name == "RangeStream" else message]
    for part in parts:
        if "header" in part.DESCRIPTOR.fields_by_name and part.HasField("header"):
            part.header.ClearField("cluster_id")
            part.header.ClearField("member_id")
            part.header.ClearField("raft_term")
    if rpc.name == "LeaseTimeToLive":
        message.TTL = min(message.TTL, 1)  # the remaining TTL depends on timing
        message.keys.sort()  # etcd stores the keys in an unordered map
    return reply.code, "", str(message)


def make_client_cert_auth_flags(ca: CertificateAuthority) -> list[str]:
    """Return the flags that make a member authenticate users by client certificate."""
    cert, key, _ = ca.issue("server")
    return [
        f"--cert-file={cert}",
        f"--key-file={key}",
        f"--trusted-ca-file={ca.ca_file}",
        "--client-cert-auth",
    ]


def start_server_pair(
    members: MemberFactory,
    binaries: tuple[Path, Path],
    flags: list[str],
    tokens: Mapping[str, str],
) -> tuple[AuthTestServer, AuthTestServer]:
    """Start etcd and the server under test, and set up auth on both."""
    processes = [members(binary, flags=[*SERVER_FLAGS, *flags]) for binary in binaries]
    for member in processes:
        if "--client-cert-auth" in flags:
            urls = f"http://{member.endpoint},https://{member.endpoint}"
            member.flags.append(f"--listen-client-urls={urls}")
    start_members(processes)
    servers = AuthTestServer(processes[0], tokens), AuthTestServer(processes[1], tokens)
    for server in servers:
        server.set_up_auth()
    return servers
