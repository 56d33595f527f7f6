"""A table of all gRPC methods, each with its handler, the permission that it requires, and its path
in the JSON gateway. The message types come from the descriptors of ``proto/``.

The interceptors use the rows to decide which methods a learner serves, and metrics and the JSON
gateway get their labels and paths from them. Methods without a row return UNIMPLEMENTED.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from google.protobuf.message import Message

from kvorum.common.pb import message_class, pool

if TYPE_CHECKING:
    from kvorum.member.api.rpc.services import Services

FindHandler = Callable[["Services"], Callable[..., Any]]
"""Returns a method's handler from the services of a member, which loads the service if needed."""


class MethodKind(Enum):
    """How many messages each side sends. The values are the labels in gRPC's metrics."""

    UNARY = "unary"
    SERVER_STREAM = "server_stream"
    BIDI_STREAM = "bidi_stream"


class Learners(Enum):
    """Whether a learner serves the method. A learner does not take part in consensus, so it can
    only return the data that it has."""

    NO = "no"
    SERIALIZABLE = "serializable"
    """Only requests that accept an outdated response are served."""
    YES = "yes"


class Access(Enum):
    """Who may call a method while authentication is enabled."""

    ANYBODY = "anybody"
    USER = "user"
    """Any authenticated user."""
    ROLES = "roles"
    """Users whose roles permit what the request reads and writes. This is checked when the request
    is executed: writes on every member when the log is applied, and reads on the member that serves
    them."""
    ROOT = "root"


class Rpc(NamedTuple):
    """A gRPC method. ``request`` and ``response`` are its message types, also for streams."""

    service: str
    name: str
    handler: FindHandler
    request: type[Message]
    response: type[Message]
    kind: MethodKind
    learners: Learners
    access: Access
    gateway: tuple[str, ...]
    """The paths at which the JSON gateway serves the method; empty if it does not."""

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"

    @property
    def labels(self) -> tuple[str, str, str]:
        """The labels for gRPC's metrics, in order: method, service and kind."""
        return self.name, self.service, self.kind.value


class _Service(NamedTuple):
    """A gRPC service. ``access`` and ``learners`` apply to the methods that do not set them."""

    name: str
    access: Access = Access.ROLES
    learners: Learners = Learners.NO

    def rpc(
        self,
        name: str,
        handler: FindHandler,
        *gateway: str,
        access: Access | None = None,
        learners: Learners | None = None,
    ) -> Rpc:
        """Return a row of the table. ``gateway`` contains the paths below ``/v3/``. The message
        types and the kind come from the descriptor."""
        method = pool().FindServiceByName(self.name).methods_by_name[name]
        kind = MethodKind.SERVER_STREAM if method.server_streaming else MethodKind.UNARY
        return Rpc(
            self.name,
            name,
            handler,
            message_class(method.input_type),
            message_class(method.output_type),
            MethodKind.BIDI_STREAM if method.client_streaming else kind,
            learners or self.learners,
            access or self.access,
            tuple(f"/v3/{path}" for path in gateway),
        )


_KV: Final = _Service("etcdserverpb.KV")
_WATCH: Final = _Service("etcdserverpb.Watch")
_LEASE: Final = _Service("etcdserverpb.Lease")
_CLUSTER: Final = _Service("etcdserverpb.Cluster", access=Access.ROOT)
_MAINTENANCE: Final = _Service("etcdserverpb.Maintenance", access=Access.ROOT)
_AUTH: Final = _Service("etcdserverpb.Auth")
_LOCK: Final = _Service("v3lockpb.Lock")
_ELECTION: Final = _Service("v3electionpb.Election")
_HEALTH: Final = _Service("grpc.health.v1.Health", access=Access.ANYBODY)
_INSIGHT: Final = _Service("insightpb.Insight", access=Access.ROOT, learners=Learners.YES)

_ROWS: Final = (
    _KV.rpc("Range", lambda s: s.kv.range, "kv/range", learners=Learners.SERIALIZABLE),
    _KV.rpc("RangeStream", lambda s: s.kv.range_stream),  # not served by etcd's gateway
    _KV.rpc("Put", lambda s: s.kv.put, "kv/put"),
    _KV.rpc("DeleteRange", lambda s: s.kv.delete_range, "kv/deleterange"),
    _KV.rpc("Txn", lambda s: s.kv.txn, "kv/txn"),
    _KV.rpc("Compact", lambda s: s.kv.compact, "kv/compaction", access=Access.ROOT),
    _WATCH.rpc("Watch", lambda s: s.watch.watch, "watch"),
    _LEASE.rpc("LeaseGrant", lambda s: s.lease.lease_grant, "lease/grant"),
    # The paths below ``kv/`` are the old ones. etcd deprecated them in 3.4, and still serves them
    # in 3.7.
    _LEASE.rpc("LeaseRevoke", lambda s: s.lease.lease_revoke, "lease/revoke", "kv/lease/revoke"),
    _LEASE.rpc("LeaseKeepAlive", lambda s: s.lease.lease_keep_alive, "lease/keepalive"),
    _LEASE.rpc(
        "LeaseTimeToLive",
        lambda s: s.lease.lease_time_to_live,
        "lease/timetolive",
        "kv/lease/timetolive",
        access=Access.USER,
    ),
    _LEASE.rpc(
        "LeaseLeases",
        lambda s: s.lease.lease_leases,
        "lease/leases",
        "kv/lease/leases",
        access=Access.USER,
    ),
    _CLUSTER.rpc("MemberAdd", lambda s: s.cluster.member_add, "cluster/member/add"),
    _CLUSTER.rpc("MemberRemove", lambda s: s.cluster.member_remove, "cluster/member/remove"),
    _CLUSTER.rpc("MemberUpdate", lambda s: s.cluster.member_update, "cluster/member/update"),
    _CLUSTER.rpc(
        "MemberList", lambda s: s.cluster.member_list, "cluster/member/list", access=Access.USER
    ),
    _CLUSTER.rpc("MemberPromote", lambda s: s.cluster.member_promote, "cluster/member/promote"),
    _MAINTENANCE.rpc(
        "Alarm", lambda s: s.maintenance.alarm, "maintenance/alarm", access=Access.USER
    ),
    _MAINTENANCE.rpc(
        "Status",
        lambda s: s.maintenance.status,
        "maintenance/status",
        access=Access.USER,
        learners=Learners.YES,
    ),
    _MAINTENANCE.rpc("Defragment", lambda s: s.maintenance.defragment, "maintenance/defragment"),
    _MAINTENANCE.rpc("Hash", lambda s: s.maintenance.hash, "maintenance/hash"),
    _MAINTENANCE.rpc("HashKV", lambda s: s.maintenance.hash_kv, "maintenance/hashkv"),
    _MAINTENANCE.rpc(
        "Snapshot", lambda s: s.snapshots.snapshot, "maintenance/snapshot", learners=Learners.YES
    ),
    _MAINTENANCE.rpc(
        "MoveLeader", lambda s: s.maintenance.move_leader, "maintenance/transfer-leadership"
    ),
    _MAINTENANCE.rpc("Downgrade", lambda s: s.maintenance.downgrade, "maintenance/downgrade"),
    # Most of these require root. Like roles, this is checked when the request is executed.
    _AUTH.rpc("AuthEnable", lambda s: s.auth.auth_enable, "auth/enable"),
    _AUTH.rpc("AuthDisable", lambda s: s.auth.auth_disable, "auth/disable"),
    _AUTH.rpc("AuthStatus", lambda s: s.auth.auth_status, "auth/status"),
    _AUTH.rpc(
        "Authenticate", lambda s: s.auth.authenticate, "auth/authenticate", access=Access.ANYBODY
    ),
    _AUTH.rpc("UserAdd", lambda s: s.auth.user_add, "auth/user/add"),
    _AUTH.rpc("UserGet", lambda s: s.auth.user_get, "auth/user/get"),
    _AUTH.rpc("UserList", lambda s: s.auth.user_list, "auth/user/list"),
    _AUTH.rpc("UserDelete", lambda s: s.auth.user_delete, "auth/user/delete"),
    _AUTH.rpc("UserChangePassword", lambda s: s.auth.user_change_password, "auth/user/changepw"),
    _AUTH.rpc("UserGrantRole", lambda s: s.auth.user_grant_role, "auth/user/grant"),
    _AUTH.rpc("UserRevokeRole", lambda s: s.auth.user_revoke_role, "auth/user/revoke"),
    _AUTH.rpc("RoleAdd", lambda s: s.auth.role_add, "auth/role/add"),
    _AUTH.rpc("RoleGet", lambda s: s.auth.role_get, "auth/role/get"),
    _AUTH.rpc("RoleList", lambda s: s.auth.role_list, "auth/role/list"),
    _AUTH.rpc("RoleDelete", lambda s: s.auth.role_delete, "auth/role/delete"),
    _AUTH.rpc("RoleGrantPermission", lambda s: s.auth.role_grant_permission, "auth/role/grant"),
    _AUTH.rpc("RoleRevokePermission", lambda s: s.auth.role_revoke_permission, "auth/role/revoke"),
    _LOCK.rpc("Lock", lambda s: s.lock.lock, "lock/lock"),
    _LOCK.rpc("Unlock", lambda s: s.lock.unlock, "lock/unlock"),
    _ELECTION.rpc("Campaign", lambda s: s.election.campaign, "election/campaign"),
    _ELECTION.rpc("Proclaim", lambda s: s.election.proclaim, "election/proclaim"),
    _ELECTION.rpc("Leader", lambda s: s.election.leader, "election/leader"),
    _ELECTION.rpc("Observe", lambda s: s.election.observe, "election/observe"),
    _ELECTION.rpc("Resign", lambda s: s.election.resign, "election/resign"),
    # These do not need consensus. However, etcd's learners refuse all methods except a few, and
    # these are not among them.
    _HEALTH.rpc("Check", lambda s: s.health.check),
    _HEALTH.rpc("List", lambda s: s.health.list),
    _HEALTH.rpc("Watch", lambda s: s.health.watch),
    # Kvorum's own methods. Those that show keys require permission to read them, or root.
    _INSIGHT.rpc("Members", lambda s: s.insight.forward, "insight/members", access=Access.USER),
    _INSIGHT.rpc("Diagnose", lambda s: s.insight.forward, "insight/diagnose", access=Access.USER),
    _INSIGHT.rpc("Events", lambda s: s.insight.forward, "insight/events", access=Access.USER),
    _INSIGHT.rpc("Tree", lambda s: s.insight.forward, "insight/tree", access=Access.ROLES),
    _INSIGHT.rpc("Versions", lambda s: s.insight.forward, "insight/versions", access=Access.ROLES),
    _INSIGHT.rpc("Writers", lambda s: s.insight.forward, "insight/writers"),
    _INSIGHT.rpc("Held", lambda s: s.insight.forward, "insight/held", access=Access.ROLES),
    _INSIGHT.rpc("Rights", lambda s: s.insight.forward, "insight/rights"),
    _INSIGHT.rpc("Traffic", lambda s: s.insight.forward, "insight/traffic"),
    _INSIGHT.rpc("Space", lambda s: s.insight.forward, "insight/space"),
    _INSIGHT.rpc("Backups", lambda s: s.insight.forward, "insight/backups"),
    _INSIGHT.rpc("Visit", lambda s: s.insight.visit, "insight/visit", access=Access.ANYBODY),
)

METHODS: Final = {rpc.path: rpc for rpc in _ROWS}
"""The rows by path, such as ``/etcdserverpb.KV/Range``."""


def current_path(path: str) -> str:
    """Return the gateway's current path for an older one: earlier releases used ``/v3beta/``
    instead of ``/v3/``."""
    return "/v3/" + path.removeprefix("/v3beta/") if path.startswith("/v3beta/") else path
