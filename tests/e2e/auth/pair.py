"""Two servers with the same users, which are asked the same things."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import grpc

from kvorum.common.bolt.reader import BoltFile
from kvorum.common.pb import authpb
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api.methods import METHODS, MethodKind
from tests.e2e.auth.cases import GRANTS, PASSWORD, USERS, Case
from tests.harness.binaries import etcd_version
from tests.harness.certificates import Authority
from tests.harness.cluster import start_all
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import Client, Reply

FLAGS: Final = ["--bcrypt-cost=4", "--unsafe-no-fsync", "--log-level=error"]
_AUTH: Final = "/etcdserverpb.Auth/"
_SAME_CODE_ONLY: Final = frozenset(
    ("Status", "Hash", "Snapshot", "Authenticate", "MemberList", "MemberAdd", "LeaseLeases")
)
"""Methods whose answers have what two servers never have in common, such as ports and sizes."""


class Asked:
    """One of the servers. ``tokens`` has the metadata of each caller."""

    def __init__(self, member: Member, tokens: Mapping[str, str]) -> None:
        self.member = member
        self.client = Client(member.endpoint).wait_connected()
        self.version = etcd_version(member.binary)
        self.tokens = dict(tokens)
        self._named: dict[str, Client] = {}

    def know(self, who: str, credentials: grpc.ChannelCredentials) -> None:
        """One more caller, who has a certificate and no token."""
        self._named[who] = Client(self.member.endpoint, credentials).wait_connected()

    def set_up(self) -> None:
        """The users of `cases`, their tokens, some keys and leases; then users are checked."""
        for name in USERS:
            options = authpb.UserAddOptions()
            self.admin("UserAdd", name=name, password=PASSWORD, options=options)
        self.admin("UserGrantRole", user="root", role="root")
        for name, (kind, key, end) in GRANTS.items():
            permission = authpb.Permission(permType=kind, key=key, range_end=end)
            self.admin("RoleAdd", name=name)
            self.admin("RoleGrantPermission", name=name, perm=permission)
            self.admin("UserGrantRole", user=name, role=name)
        self.admin("AuthEnable")
        for name in USERS:
            self.tokens.setdefault(name, self.log_in(name))
        self.admin("UserDelete", name="deleted")

    def admin(self, method: str, **fields: Any) -> Any:
        """What root asks of the Auth service."""
        rpc = METHODS[_AUTH + method]
        reply = self.ask(Case("root", rpc.path, rpc.request(**fields)))
        assert reply.ok, (method, fields, reply)
        return rpc.response.FromString(reply.body)

    def log_in(self, name: str) -> str:
        return str(self.admin("Authenticate", name=name, password=PASSWORD).token)

    def ask(self, case: Case) -> Reply:
        token = self.tokens.get(case.who)
        metadata = [("token", token)] if token is not None else []
        message = case.request.SerializeToString()
        client = self._named.get(case.who, self.client)
        if METHODS[case.path].kind is MethodKind.UNARY:
            return client.raw(case.path, message, metadata=metadata)
        return client.exchange(case.path, message, metadata=metadata)

    def records(self) -> dict[str, list[tuple[bytes, bytes]]]:
        """What the database holds of users and roles. Hashes of passwords are salted, so only
        whether there is one is kept."""
        path = "/etcdserverpb.Maintenance/Snapshot"
        metadata = [("token", self.tokens["root"])]
        parts = self.client.collect(path, b"", metadata=metadata)
        blobs = [pb.SnapshotResponse.FromString(part).blob for part in parts[:-1]]
        file = self.member.folder / "records.db"
        file.write_bytes(b"".join(blobs))
        found = read_buckets(file, (b"auth", b"authUsers", b"authRoles"))
        found["authUsers"] = [(key, _unsalted(value)) for key, value in found["authUsers"]]
        return found

    def restart(self) -> None:
        """Simple tokens are forgotten then, so that everybody who can logs in again."""
        self.client.close()
        self.member.stop()
        self.member.start()
        self.client = Client(self.member.endpoint).wait_connected()
        del self.tokens["root"]
        for name in ("root", *(name for name in GRANTS if name in self.tokens)):
            self.tokens[name] = self.log_in(name)


def _unsalted(record: bytes) -> bytes:
    user = authpb.User.FromString(record)
    user.password = user.password[:7]
    return user.SerializeToString()


def read_buckets(file: Path, names: tuple[bytes, ...]) -> dict[str, list[tuple[bytes, bytes]]]:
    with BoltFile(file) as opened:
        return {name.decode(): list(opened.items(name)) for name in names}


def outcome(path: str, reply: Reply) -> tuple[str, str, str]:
    """What has to be the same in the answers to a request."""
    rpc = METHODS[path]
    if not reply.ok or rpc.name in _SAME_CODE_ONLY:
        return reply.code, reply.details, ""
    message: Any = rpc.response.FromString(reply.body)
    parts = [message.range_response if rpc.name == "RangeStream" else message]
    for part in parts:
        if "header" in part.DESCRIPTOR.fields_by_name and part.HasField("header"):
            part.header.ClearField("cluster_id")
            part.header.ClearField("member_id")
            part.header.ClearField("raft_term")
    if rpc.name == "LeaseTimeToLive":
        message.TTL = min(message.TTL, 1)  # seconds have passed
        message.keys.sort()  # etcd keeps them in a map, which has no order
    return reply.code, "", str(message)


def tls_flags(authority: Authority) -> list[str]:
    """For a member that wants to see certificates, and knows users by them."""
    cert, key, _ = authority.issue("server")
    return [
        f"--cert-file={cert}",
        f"--key-file={key}",
        f"--trusted-ca-file={authority.ca}",
        "--client-cert-auth",
    ]


def pair_of(
    members: MemberFactory,
    binaries: tuple[Path, Path],
    flags: list[str],
    tokens: Mapping[str, str],
) -> tuple[Asked, Asked]:
    """The reference and the server under test, both set up."""
    made = [members(binary, flags=[*FLAGS, *flags]) for binary in binaries]
    for member in made:
        if "--client-cert-auth" in flags:
            both = f"http://{member.endpoint},https://{member.endpoint}"
            member.flags.append(f"--listen-client-urls={both}")
    start_all(made)
    asked = Asked(made[0], tokens), Asked(made[1], tokens)
    for one in asked:
        one.set_up()
    return asked
