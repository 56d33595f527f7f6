"""Requests of every method, inside, at the edge of and outside what some users may do."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple

from kvorum.common.pb import authpb
from kvorum.common.pb import etcdserverpb as pb

PASSWORD: Final = "pw"
READ, WRITE, BOTH = authpb.Permission.READ, authpb.Permission.WRITE, authpb.Permission.READWRITE
GRANTS: Final = {
    "one": (READ, b"k", b""),
    "prefix": (WRITE, b"p/", b"p0"),
    "open": (BOTH, b"t", b"\0"),
}
"""Users, and the one permission that each has by a role of its own."""
USERS: Final = ("root", *GRANTS, "roleless", "deleted")

KEYS: Final = (b"k", b"k\0", b"j", b"l", b"p/", b"p/a", b"p", b"p.", b"p0", b"s\xff", b"t", b"z")
ENDS: Final = (b"", b"", b"\0", b"k\0", b"l", b"p/a", b"p0", b"p1", b"u", b"\xff", b"a")
LEASES: Final = (1, 2, 3, 4)
NAMES: Final = ("a", "b", "c", "", "root", "one")
"""Of the users and roles that requests make, change and ask for."""


class Case(NamedTuple):
    """One request of somebody."""

    who: str
    path: str
    request: Any


Make = Callable[["Cases"], Any]


class Cases:
    """An endless sequence of them, which a seed decides."""

    def __init__(
        self, rng: random.Random, callers: Sequence[str], methods: Collection[str] = ()
    ) -> None:
        """``methods``: only these, by their names."""
        self._rng = rng
        self._callers = callers
        self._paths = [p for p in REQUESTS if not methods or p.rpartition("/")[2] in methods]
        self._on_keys = [path for path in KV_PATHS if path in self._paths]

    def next(self) -> Case:
        # Requests on keys have the most cases to try.
        path = self.one_of(self._on_keys if self.chance(60) else self._paths)
        who = self.one_of(self._callers)
        if path.endswith("MemberAdd") and who in ("root", "named root", "old"):
            who = "garbage"  # or the cluster would have a member that never starts
        return Case(who, path, REQUESTS[path](self))

    def chance(self, percent: float) -> bool:
        return self._rng.random() * 100 < percent

    def one_of(self, choices: Sequence[Any]) -> Any:
        return self._rng.choice(choices)

    # Requests on keys

    def range(self) -> pb.RangeRequest:
        return pb.RangeRequest(
            key=self.one_of(KEYS),
            range_end=self.one_of(ENDS),
            serializable=self.chance(50),
            count_only=self.chance(10),
            revision=10**6 if self.chance(3) else 0,
        )

    def put(self) -> pb.PutRequest:
        return pb.PutRequest(
            key=self.one_of(KEYS) if self.chance(98) else b"",
            value=b"v",
            lease=self.one_of((*LEASES, 99)) if self.chance(25) else 0,
            prev_kv=self.chance(25),
        )

    def delete(self) -> pb.DeleteRangeRequest:
        return pb.DeleteRangeRequest(
            key=self.one_of(KEYS), range_end=self.one_of(ENDS), prev_kv=self.chance(30)
        )

    def txn(self, depth: int = 0) -> pb.TxnRequest:
        """Mostly of one operation, which is mostly in the branch that is not taken."""
        txn = pb.TxnRequest()
        if self.chance(50):
            txn.compare.add(
                key=self.one_of(KEYS),
                range_end=self.one_of(ENDS) if self.chance(30) else b"",
                target=pb.Compare.VERSION,
                result=pb.Compare.LESS if self.chance(70) else pb.Compare.GREATER,
                version=0,
            )
        for ops in (txn.success, txn.failure):
            if self.chance(60):
                ops.append(self._op(depth))
        return txn

    def _op(self, depth: int) -> pb.RequestOp:
        kind = self.one_of(("range", "put", "delete", "txn", "txn") if depth < 4 else ("range",))
        if kind == "range":
            return pb.RequestOp(request_range=self.range())
        if kind == "put":
            return pb.RequestOp(request_put=self.put())
        if kind == "delete":
            return pb.RequestOp(request_delete_range=self.delete())
        return pb.RequestOp(request_txn=self.txn(depth + 1))

    # Others

    def watch(self) -> pb.WatchRequest:
        create = pb.WatchCreateRequest(key=self.one_of(KEYS), range_end=self.one_of(ENDS))
        return pb.WatchRequest(create_request=create)

    def lease(self) -> int:
        return int(self.one_of((*LEASES, 99)))

    def name(self) -> str:
        return str(self.one_of(NAMES))

    def user_add(self) -> pb.AuthUserAddRequest:
        options = authpb.UserAddOptions(no_password=self.chance(80))
        return pb.AuthUserAddRequest(name=self.name(), password="x", options=options)

    def grant(self) -> pb.AuthRoleGrantPermissionRequest:
        request = pb.AuthRoleGrantPermissionRequest(name=self.name())
        if self.chance(95):
            request.perm.permType = self.one_of((READ, WRITE, BOTH))
            request.perm.key = self.one_of((*KEYS, b""))
            request.perm.range_end = self.one_of(ENDS)
        return request


def _plain(kind: Any, **makers: Make) -> Make:
    return lambda cases: kind(**{name: make(cases) for name, make in makers.items()})


def _few(cases: Cases) -> int:
    return int(cases.one_of((1, 2, 77)))


_PREFIX: Final = "/etcdserverpb."
REQUESTS: Final[dict[str, Make]] = {
    f"{_PREFIX}KV/Range": Cases.range,
    f"{_PREFIX}KV/Put": Cases.put,
    f"{_PREFIX}KV/DeleteRange": Cases.delete,
    f"{_PREFIX}KV/Txn": Cases.txn,
    f"{_PREFIX}KV/RangeStream": lambda cases: cases.range(),
    f"{_PREFIX}KV/Compact": _plain(pb.CompactionRequest, revision=_few),
    f"{_PREFIX}Watch/Watch": Cases.watch,
    f"{_PREFIX}Lease/LeaseGrant": _plain(pb.LeaseGrantRequest, ID=Cases.lease, TTL=lambda _: 9999),
    f"{_PREFIX}Lease/LeaseRevoke": _plain(pb.LeaseRevokeRequest, ID=Cases.lease),
    f"{_PREFIX}Lease/LeaseKeepAlive": _plain(pb.LeaseKeepAliveRequest, ID=Cases.lease),
    f"{_PREFIX}Lease/LeaseTimeToLive": _plain(
        pb.LeaseTimeToLiveRequest, ID=Cases.lease, keys=lambda cases: cases.chance(70)
    ),
    f"{_PREFIX}Lease/LeaseLeases": _plain(pb.LeaseLeasesRequest),
    f"{_PREFIX}Cluster/MemberAdd": _plain(pb.MemberAddRequest, peerURLs=lambda _: ["http://x:1"]),
    f"{_PREFIX}Cluster/MemberRemove": _plain(pb.MemberRemoveRequest, ID=_few),
    f"{_PREFIX}Cluster/MemberUpdate": _plain(
        pb.MemberUpdateRequest, ID=_few, peerURLs=lambda _: ["http://127.0.0.1:1"]
    ),
    f"{_PREFIX}Cluster/MemberPromote": _plain(pb.MemberPromoteRequest, ID=_few),
    f"{_PREFIX}Cluster/MemberList": _plain(
        pb.MemberListRequest, linearizable=lambda cases: cases.chance(50)
    ),
    f"{_PREFIX}Maintenance/Alarm": _plain(
        pb.AlarmRequest, action=lambda cases: cases.one_of((0, 0, 2)), alarm=lambda _: pb.NOSPACE
    ),
    f"{_PREFIX}Maintenance/Status": _plain(pb.StatusRequest),
    f"{_PREFIX}Maintenance/Defragment": _plain(pb.DefragmentRequest),
    f"{_PREFIX}Maintenance/Hash": _plain(pb.HashRequest),
    f"{_PREFIX}Maintenance/HashKV": _plain(pb.HashKVRequest),
    f"{_PREFIX}Maintenance/Snapshot": _plain(pb.SnapshotRequest),
    f"{_PREFIX}Maintenance/MoveLeader": _plain(pb.MoveLeaderRequest, targetID=_few),
    f"{_PREFIX}Maintenance/Downgrade": _plain(
        pb.DowngradeRequest, action=lambda _: pb.DowngradeRequest.VALIDATE, version=lambda _: "x"
    ),
    f"{_PREFIX}Auth/AuthEnable": _plain(pb.AuthEnableRequest),
    f"{_PREFIX}Auth/AuthStatus": _plain(pb.AuthStatusRequest),
    f"{_PREFIX}Auth/Authenticate": _plain(
        pb.AuthenticateRequest, name=Cases.name, password=lambda cases: cases.one_of(("pw", "x"))
    ),
    f"{_PREFIX}Auth/UserAdd": Cases.user_add,
    f"{_PREFIX}Auth/UserGet": _plain(pb.AuthUserGetRequest, name=Cases.name),
    f"{_PREFIX}Auth/UserList": _plain(pb.AuthUserListRequest),
    f"{_PREFIX}Auth/UserDelete": _plain(
        pb.AuthUserDeleteRequest, name=lambda cases: cases.one_of(NAMES[:-1])
    ),
    f"{_PREFIX}Auth/UserChangePassword": _plain(
        pb.AuthUserChangePasswordRequest, name=lambda cases: cases.one_of(NAMES[:4])
    ),
    f"{_PREFIX}Auth/UserGrantRole": _plain(
        pb.AuthUserGrantRoleRequest,
        user=lambda cases: cases.one_of(NAMES[:4]),
        role=Cases.name,
    ),
    f"{_PREFIX}Auth/UserRevokeRole": _plain(
        pb.AuthUserRevokeRoleRequest, name=lambda cases: cases.one_of(NAMES[:-1]), role=Cases.name
    ),
    f"{_PREFIX}Auth/RoleAdd": _plain(pb.AuthRoleAddRequest, name=Cases.name),
    f"{_PREFIX}Auth/RoleGet": _plain(pb.AuthRoleGetRequest, role=Cases.name),
    f"{_PREFIX}Auth/RoleList": _plain(pb.AuthRoleListRequest),
    f"{_PREFIX}Auth/RoleDelete": _plain(
        pb.AuthRoleDeleteRequest, role=lambda cases: cases.one_of(NAMES[:-1])
    ),
    f"{_PREFIX}Auth/RoleGrantPermission": Cases.grant,
    f"{_PREFIX}Auth/RoleRevokePermission": _plain(
        pb.AuthRoleRevokePermissionRequest,
        role=Cases.name,
        key=lambda cases: cases.one_of(KEYS),
        range_end=lambda cases: cases.one_of(ENDS),
    ),
}
"""By path. AuthDisable is not among them: it ends a run's tokens."""

KV_PATHS: Final = [f"{_PREFIX}KV/{name}" for name in ("Range", "Put", "DeleteRange", "Txn", "Txn")]
