"""Generates random requests for every gRPC method. The requests use keys inside the users'
permitted ranges, outside them, and on their boundaries."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple

from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb

PASSWORD: Final = "pw"
READ, WRITE, READWRITE = (
    authpb.Permission.READ,
    authpb.Permission.WRITE,
    authpb.Permission.READWRITE,
)
USER_PERMISSIONS: Final = {
    "one": (READ, b"k", b""),
    "prefix": (WRITE, b"p/", b"p0"),
    "open": (READWRITE, b"t", b"\0"),
}
"""Each of these users has a single permission, which is granted through a role with the same name
as the user."""
USERS: Final = ("root", *USER_PERMISSIONS, "roleless", "deleted")

KEYS: Final = (b"k", b"k\0", b"j", b"l", b"p/", b"p/a", b"p", b"p.", b"p0", b"s\xff", b"t", b"z")
RANGE_ENDS: Final = (b"", b"", b"\0", b"k\0", b"l", b"p/a", b"p0", b"p1", b"u", b"\xff", b"a")
LEASE_IDS: Final = (1, 2, 3, 4)
USER_AND_ROLE_NAMES: Final = ("a", "b", "c", "", "root", "one")
"""The user and role names that appear in generated requests."""


class RequestWithCaller(NamedTuple):
    """A request and the caller that sends it."""

    caller: str
    path: str
    request: Any


ValueFactory = Callable[["RandomAuthRequestGenerator"], Any]


class RandomAuthRequestGenerator:
    """Generates an endless, reproducible sequence of requests."""

    def __init__(
        self, rng: random.Random, callers: Sequence[str], methods: Collection[str] = ()
    ) -> None:
        """If ``methods`` is given, only generate requests for those methods."""
        self._rng = rng
        self._callers = callers
        self._paths = [
            p for p in REQUEST_FACTORIES if not methods or p.rpartition("/")[2] in methods
        ]
        self._kv_paths = [path for path in KV_PATHS if path in self._paths]

    def next_case(self) -> RequestWithCaller:
        # Favor KV requests, which have the most edge cases.
        path = self.choose(self._kv_paths if self.random_bool(60) else self._paths)
        caller = self.choose(self._callers)
        if path.endswith("MemberAdd") and caller in ("root", "named root", "old"):
            caller = "garbage"  # avoid adding a member that never starts
        return RequestWithCaller(caller, path, REQUEST_FACTORIES[path](self))

    def random_bool(self, percent: float) -> bool:
        return self._rng.random() * 100 < percent

    def choose(self, choices: Sequence[Any]) -> Any:
        return self._rng.choice(choices)

    # KV requests

    def make_range(self) -> pb.RangeRequest:
        return pb.RangeRequest(
            key=self.choose(KEYS),
            range_end=self.choose(RANGE_ENDS),
            serializable=self.random_bool(50),
            count_only=self.random_bool(10),
            revision=10**6 if self.random_bool(3) else 0,
        )

    def make_put(self) -> pb.PutRequest:
        return pb.PutRequest(
            key=self.choose(KEYS) if self.random_bool(98) else b"",
            value=b"v",
            lease=self.choose((*LEASE_IDS, 99)) if self.random_bool(25) else 0,
            prev_kv=self.random_bool(25),
        )

    def make_delete(self) -> pb.DeleteRangeRequest:
        return pb.DeleteRangeRequest(
            key=self.choose(KEYS), range_end=self.choose(RANGE_ENDS), prev_kv=self.random_bool(30)
        )

    def make_txn(self, depth: int = 0) -> pb.TxnRequest:
        """Return a small random transaction. Either branch may contain an operation, so that the
        permission checks for the untaken branch are tested too."""
        txn = pb.TxnRequest()
        if self.random_bool(50):
            txn.compare.add(
                key=self.choose(KEYS),
                range_end=self.choose(RANGE_ENDS) if self.random_bool(30) else b"",
                target=pb.Compare.VERSION,
                result=pb.Compare.LESS if self.random_bool(70) else pb.Compare.GREATER,
                version=0,
            )
        for ops in (txn.success, txn.failure):
            if self.random_bool(60):
                ops.append(self._make_txn_op(depth))
        return txn

    def _make_txn_op(self, depth: int) -> pb.RequestOp:
        kind = self.choose(("range", "put", "delete", "txn", "txn") if depth < 4 else ("range",))
        if kind == "range":
            return pb.RequestOp(request_range=self.make_range())
        if kind == "put":
            return pb.RequestOp(request_put=self.make_put())
        if kind == "delete":
            return pb.RequestOp(request_delete_range=self.make_delete())
        return pb.RequestOp(request_txn=self.make_txn(depth + 1))

    # Other requests

    def make_watch(self) -> pb.WatchRequest:
        create = pb.WatchCreateRequest(key=self.choose(KEYS), range_end=self.choose(RANGE_ENDS))
        return pb.WatchRequest(create_request=create)

    def choose_lease_id(self) -> int:
        return int(self.choose((*LEASE_IDS, 99)))

    def choose_name(self) -> str:
        return str(self.choose(USER_AND_ROLE_NAMES))

    def make_user_add(self) -> pb.AuthUserAddRequest:
        options = authpb.UserAddOptions(no_password=self.random_bool(80))
        return pb.AuthUserAddRequest(name=self.choose_name(), password="x", options=options)

    def make_grant_permission(self) -> pb.AuthRoleGrantPermissionRequest:
        request = pb.AuthRoleGrantPermissionRequest(name=self.choose_name())
        if self.random_bool(95):
            request.perm.permType = self.choose((READ, WRITE, READWRITE))
            request.perm.key = self.choose((*KEYS, b""))
            request.perm.range_end = self.choose(RANGE_ENDS)
        return request


def _make_request_factory(message_type: Any, **factories: ValueFactory) -> ValueFactory:
    return lambda cases: message_type(**{name: make(cases) for name, make in factories.items()})


def _choose_small_int(cases: RandomAuthRequestGenerator) -> int:
    return int(cases.choose((1, 2, 77)))


_PATH_PREFIX: Final = "/etcdserverpb."
REQUEST_FACTORIES: Final[dict[str, ValueFactory]] = {
    f"{_PATH_PREFIX}KV/Range": RandomAuthRequestGenerator.make_range,
    f"{_PATH_PREFIX}KV/Put": RandomAuthRequestGenerator.make_put,
    f"{_PATH_PREFIX}KV/DeleteRange": RandomAuthRequestGenerator.make_delete,
    f"{_PATH_PREFIX}KV/Txn": RandomAuthRequestGenerator.make_txn,
    f"{_PATH_PREFIX}KV/RangeStream": lambda cases: cases.make_range(),
    f"{_PATH_PREFIX}KV/Compact": _make_request_factory(
        pb.CompactionRequest, revision=_choose_small_int
    ),
    f"{_PATH_PREFIX}Watch/Watch": RandomAuthRequestGenerator.make_watch,
    f"{_PATH_PREFIX}Lease/LeaseGrant": _make_request_factory(
        pb.LeaseGrantRequest, ID=RandomAuthRequestGenerator.choose_lease_id, TTL=lambda _: 9999
    ),
    f"{_PATH_PREFIX}Lease/LeaseRevoke": _make_request_factory(
        pb.LeaseRevokeRequest, ID=RandomAuthRequestGenerator.choose_lease_id
    ),
    f"{_PATH_PREFIX}Lease/LeaseKeepAlive": _make_request_factory(
        pb.LeaseKeepAliveRequest, ID=RandomAuthRequestGenerator.choose_lease_id
    ),
    f"{_PATH_PREFIX}Lease/LeaseTimeToLive": _make_request_factory(
        pb.LeaseTimeToLiveRequest,
        ID=RandomAuthRequestGenerator.choose_lease_id,
        keys=lambda cases: cases.random_bool(70),
    ),
    f"{_PATH_PREFIX}Lease/LeaseLeases": _make_request_factory(pb.LeaseLeasesRequest),
    f"{_PATH_PREFIX}Cluster/MemberAdd": _make_request_factory(
        pb.MemberAddRequest, peerURLs=lambda _: ["http://x:1"]
    ),
    f"{_PATH_PREFIX}Cluster/MemberRemove": _make_request_factory(
        pb.MemberRemoveRequest, ID=_choose_small_int
    ),
    f"{_PATH_PREFIX}Cluster/MemberUpdate": _make_request_factory(
        pb.MemberUpdateRequest, ID=_choose_small_int, peerURLs=lambda _: ["http://127.0.0.1:1"]
    ),
    f"{_PATH_PREFIX}Cluster/MemberPromote": _make_request_factory(
        pb.MemberPromoteRequest, ID=_choose_small_int
    ),
    f"{_PATH_PREFIX}Cluster/MemberList": _make_request_factory(
        pb.MemberListRequest, linearizable=lambda cases: cases.random_bool(50)
    ),
    f"{_PATH_PREFIX}Maintenance/Alarm": _make_request_factory(
        pb.AlarmRequest, action=lambda cases: cases.choose((0, 0, 2)), alarm=lambda _: pb.NOSPACE
    ),
    f"{_PATH_PREFIX}Maintenance/Status": _make_request_factory(pb.StatusRequest),
    f"{_PATH_PREFIX}Maintenance/Defragment": _make_request_factory(pb.DefragmentRequest),
    f"{_PATH_PREFIX}Maintenance/Hash": _make_request_factory(pb.HashRequest),
    f"{_PATH_PREFIX}Maintenance/HashKV": _make_request_factory(pb.HashKVRequest),
    f"{_PATH_PREFIX}Maintenance/Snapshot": _make_request_factory(pb.SnapshotRequest),
    f"{_PATH_PREFIX}Maintenance/MoveLeader": _make_request_factory(
        pb.MoveLeaderRequest, targetID=_choose_small_int
    ),
    f"{_PATH_PREFIX}Maintenance/Downgrade": _make_request_factory(
        pb.DowngradeRequest, action=lambda _: pb.DowngradeRequest.VALIDATE, version=lambda _: "x"
    ),
    f"{_PATH_PREFIX}Auth/AuthEnable": _make_request_factory(pb.AuthEnableRequest),
    f"{_PATH_PREFIX}Auth/AuthStatus": _make_request_factory(pb.AuthStatusRequest),
    f"{_PATH_PREFIX}Auth/Authenticate": _make_request_factory(
        pb.AuthenticateRequest,
        name=RandomAuthRequestGenerator.choose_name,
        password=lambda cases: cases.choose(("pw", "x")),
    ),
    f"{_PATH_PREFIX}Auth/UserAdd": RandomAuthRequestGenerator.make_user_add,
    f"{_PATH_PREFIX}Auth/UserGet": _make_request_factory(
        pb.AuthUserGetRequest, name=RandomAuthRequestGenerator.choose_name
    ),
    f"{_PATH_PREFIX}Auth/UserList": _make_request_factory(pb.AuthUserListRequest),
    f"{_PATH_PREFIX}Auth/UserDelete": _make_request_factory(
        pb.AuthUserDeleteRequest, name=lambda cases: cases.choose(USER_AND_ROLE_NAMES[:-1])
    ),
    f"{_PATH_PREFIX}Auth/UserChangePassword": _make_request_factory(
        pb.AuthUserChangePasswordRequest, name=lambda cases: cases.choose(USER_AND_ROLE_NAMES[:4])
    ),
    f"{_PATH_PREFIX}Auth/UserGrantRole": _make_request_factory(
        pb.AuthUserGrantRoleRequest,
        user=lambda cases: cases.choose(USER_AND_ROLE_NAMES[:4]),
        role=RandomAuthRequestGenerator.choose_name,
    ),
    f"{_PATH_PREFIX}Auth/UserRevokeRole": _make_request_factory(
        pb.AuthUserRevokeRoleRequest,
        name=lambda cases: cases.choose(USER_AND_ROLE_NAMES[:-1]),
        role=RandomAuthRequestGenerator.choose_name,
    ),
    f"{_PATH_PREFIX}Auth/RoleAdd": _make_request_factory(
        pb.AuthRoleAddRequest, name=RandomAuthRequestGenerator.choose_name
    ),
    f"{_PATH_PREFIX}Auth/RoleGet": _make_request_factory(
        pb.AuthRoleGetRequest, role=RandomAuthRequestGenerator.choose_name
    ),
    f"{_PATH_PREFIX}Auth/RoleList": _make_request_factory(pb.AuthRoleListRequest),
    f"{_PATH_PREFIX}Auth/RoleDelete": _make_request_factory(
        pb.AuthRoleDeleteRequest, role=lambda cases: cases.choose(USER_AND_ROLE_NAMES[:-1])
    ),
    f"{_PATH_PREFIX}Auth/RoleGrantPermission": RandomAuthRequestGenerator.make_grant_permission,
    f"{_PATH_PREFIX}Auth/RoleRevokePermission": _make_request_factory(
        pb.AuthRoleRevokePermissionRequest,
        role=RandomAuthRequestGenerator.choose_name,
        key=lambda cases: cases.choose(KEYS),
        range_end=lambda cases: cases.choose(RANGE_ENDS),
    ),
}
"""The request factory for each method path. AuthDisable is omitted because it would invalidate all
tokens."""

KV_PATHS: Final = [
    f"{_PATH_PREFIX}KV/{name}" for name in ("Range", "Put", "DeleteRange", "Txn", "Txn")
]
