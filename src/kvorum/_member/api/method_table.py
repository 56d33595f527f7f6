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

from kvorum._wire.pb import get_descriptor_pool, get_message_class

if TYPE_CHECKING:
    from kvorum._member.api.rpc.service_registry import ServiceRegistry

HandlerGetter = Callable[["ServiceRegistry"], Callable[..., Any]]
"""Returns a method's handler from the services of a member, which loads the service if needed."""


class StreamingKind(Enum):
    """How many messages each side sends. The values are the labels in gRPC's metrics."""

    UNARY = "unary"
    SERVER_STREAM = "server_stream"
    BIDI_STREAM = "bidi_stream"


class MethodLearnerSupport(Enum):
    """Whether a learner serves the method. A learner does not take part in consensus, so it can
    only return the data that it has."""

    NO = "no"
    SERIALIZABLE = "serializable"
    """Only requests that accept a stale response are served."""
    YES = "yes"


class MethodAccessLevel(Enum):
    """Who may call a method while authentication is enabled."""

    PUBLIC = "anybody"
    USER = "user"
    """Any authenticated user."""
    ROLES = "roles"
    """Users whose roles permit what the request reads and writes. This is checked when the request
    is executed: writes on every member when the log is applied, and reads on the member that serves
    them."""
    ROOT = "root"


class MethodSpec(NamedTuple):
    """A gRPC method. ``request`` and ``response`` are its message types, also for streams."""

    service: str
    name: str
    handler: HandlerGetter
    request: type[Message]
    response: type[Message]
    kind: StreamingKind
    learners: MethodLearnerSupport
    access: MethodAccessLevel
    gateway_paths: tuple[str, ...]
    """The paths at which the JSON gateway serves the method; empty if it does not."""

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"

    @property
    def labels(self) -> tuple[str, str, str]:
        """The labels for gRPC's metrics, in order: method, service and kind."""
        return self.name, self.service, self.kind.value


class _ServiceSpec(NamedTuple):
    """A gRPC service. ``access`` and ``learners`` apply to the methods that do not set them."""

    name: str
    access: MethodAccessLevel = MethodAccessLevel.ROLES
    learners: MethodLearnerSupport = MethodLearnerSupport.NO

    def method(
        self,
        name: str,
        handler: HandlerGetter,
        *gateway_paths: str,
        access: MethodAccessLevel | None = None,
        learners: MethodLearnerSupport | None = None,
    ) -> MethodSpec:
        """Return a row of the table. ``gateway_paths`` contains the paths below ``/v3/``. The
        message types and the kind come from the descriptor."""
        method = get_descriptor_pool().FindServiceByName(self.name).methods_by_name[name]
        kind = StreamingKind.SERVER_STREAM if method.server_streaming else StreamingKind.UNARY
        return MethodSpec(
            self.name,
            name,
            handler,
            get_message_class(method.input_type),
            get_message_class(method.output_type),
            StreamingKind.BIDI_STREAM if method.client_streaming else kind,
            learners or self.learners,
            access or self.access,
            tuple(f"/v3/{path}" for path in gateway_paths),
        )


_KV: Final = _ServiceSpec("etcdserverpb.KV")
_WATCH: Final = _ServiceSpec("etcdserverpb.Watch")
_LEASE: Final = _ServiceSpec("etcdserverpb.Lease")
_CLUSTER: Final = _ServiceSpec("etcdserverpb.Cluster", access=MethodAccessLevel.ROOT)
_MAINTENANCE: Final = _ServiceSpec("etcdserverpb.Maintenance", access=MethodAccessLevel.ROOT)
_AUTH: Final = _ServiceSpec("etcdserverpb.Auth")
_LOCK: Final = _ServiceSpec("v3lockpb.Lock")
_ELECTION: Final = _ServiceSpec("v3electionpb.Election")
_HEALTH: Final = _ServiceSpec("grpc.health.v1.Health", access=MethodAccessLevel.PUBLIC)
_INSIGHT: Final = _ServiceSpec(
    "insightpb.Insight", access=MethodAccessLevel.ROOT, learners=MethodLearnerSupport.YES
)

_METHOD_SPECS: Final = (
    _KV.method(
        "Range", lambda s: s.kv.range, "kv/range", learners=MethodLearnerSupport.SERIALIZABLE
    ),
    _KV.method("RangeStream", lambda s: s.kv.range_stream),  # not served by etcd's gateway
    _KV.method("Put", lambda s: s.kv.put, "kv/put"),
    _KV.method("DeleteRange", lambda s: s.kv.delete_range, "kv/deleterange"),
    _KV.method("Txn", lambda s: s.kv.txn, "kv/txn"),
    _KV.method("Compact", lambda s: s.kv.compact, "kv/compaction", access=MethodAccessLevel.ROOT),
    _WATCH.method("Watch", lambda s: s.watch.watch, "watch"),
    _LEASE.method("LeaseGrant", lambda s: s.lease.lease_grant, "lease/grant"),
    # The paths below ``kv/`` are the old ones. etcd deprecated them in 3.4, and still serves them
    # in 3.7.
    _LEASE.method("LeaseRevoke", lambda s: s.lease.lease_revoke, "lease/revoke", "kv/lease/revoke"),
    _LEASE.method("LeaseKeepAlive", lambda s: s.lease.lease_keep_alive, "lease/keepalive"),
    _LEASE.method(
        "LeaseTimeToLive",
        lambda s: s.lease.lease_time_to_live,
        "lease/timetolive",
        "kv/lease/timetolive",
        access=MethodAccessLevel.USER,
    ),
    _LEASE.method(
        "LeaseLeases",
        lambda s: s.lease.lease_leases,
        "lease/leases",
        "kv/lease/leases",
        access=MethodAccessLevel.USER,
    ),
    _CLUSTER.method("MemberAdd", lambda s: s.cluster.member_add, "cluster/member/add"),
    _CLUSTER.method("MemberRemove", lambda s: s.cluster.member_remove, "cluster/member/remove"),
    _CLUSTER.method("MemberUpdate", lambda s: s.cluster.member_update, "cluster/member/update"),
    _CLUSTER.method(
        "MemberList",
        lambda s: s.cluster.member_list,
        "cluster/member/list",
        access=MethodAccessLevel.USER,
    ),
    _CLUSTER.method("MemberPromote", lambda s: s.cluster.member_promote, "cluster/member/promote"),
    _MAINTENANCE.method(
        "Alarm", lambda s: s.maintenance.alarm, "maintenance/alarm", access=MethodAccessLevel.USER
    ),
    _MAINTENANCE.method(
        "Status",
        lambda s: s.maintenance.status,
        "maintenance/status",
        access=MethodAccessLevel.USER,
        learners=MethodLearnerSupport.YES,
    ),
    _MAINTENANCE.method("Defragment", lambda s: s.maintenance.defragment, "maintenance/defragment"),
    _MAINTENANCE.method("Hash", lambda s: s.maintenance.hash, "maintenance/hash"),
    _MAINTENANCE.method("HashKV", lambda s: s.maintenance.hash_kv, "maintenance/hashkv"),
    _MAINTENANCE.method(
        "Snapshot",
        lambda s: s.snapshots.snapshot,
        "maintenance/snapshot",
        learners=MethodLearnerSupport.YES,
    ),
    _MAINTENANCE.method(
        "MoveLeader", lambda s: s.maintenance.move_leader, "maintenance/transfer-leadership"
    ),
    _MAINTENANCE.method("Downgrade", lambda s: s.maintenance.downgrade, "maintenance/downgrade"),
    # Most of these require root. Like roles, this is checked when the request is executed.
    _AUTH.method("AuthEnable", lambda s: s.auth.auth_enable, "auth/enable"),
    _AUTH.method("AuthDisable", lambda s: s.auth.auth_disable, "auth/disable"),
    _AUTH.method("AuthStatus", lambda s: s.auth.auth_status, "auth/status"),
    _AUTH.method(
        "Authenticate",
        lambda s: s.auth.authenticate,
        "auth/authenticate",
        access=MethodAccessLevel.PUBLIC,
    ),
    _AUTH.method("UserAdd", lambda s: s.auth.user_add, "auth/user/add"),
    _AUTH.method("UserGet", lambda s: s.auth.user_get, "auth/user/get"),
    _AUTH.method("UserList", lambda s: s.auth.user_list, "auth/user/list"),
    _AUTH.method("UserDelete", lambda s: s.auth.user_delete, "auth/user/delete"),
    _AUTH.method("UserChangePassword", lambda s: s.auth.user_change_password, "auth/user/changepw"),
    _AUTH.method("UserGrantRole", lambda s: s.auth.user_grant_role, "auth/user/grant"),
    _AUTH.method("UserRevokeRole", lambda s: s.auth.user_revoke_role, "auth/user/revoke"),
    _AUTH.method("RoleAdd", lambda s: s.auth.role_add, "auth/role/add"),
    _AUTH.method("RoleGet", lambda s: s.auth.role_get, "auth/role/get"),
    _AUTH.method("RoleList", lambda s: s.auth.role_list, "auth/role/list"),
    _AUTH.method("RoleDelete", lambda s: s.auth.role_delete, "auth/role/delete"),
    _AUTH.method("RoleGrantPermission", lambda s: s.auth.role_grant_permission, "auth/role/grant"),
    _AUTH.method(
        "RoleRevokePermission", lambda s: s.auth.role_revoke_permission, "auth/role/revoke"
    ),
    _LOCK.method("Lock", lambda s: s.lock.lock, "lock/lock"),
    _LOCK.method("Unlock", lambda s: s.lock.unlock, "lock/unlock"),
    _ELECTION.method("Campaign", lambda s: s.election.campaign, "election/campaign"),
    _ELECTION.method("Proclaim", lambda s: s.election.proclaim, "election/proclaim"),
    _ELECTION.method("Leader", lambda s: s.election.leader, "election/leader"),
    _ELECTION.method("Observe", lambda s: s.election.observe, "election/observe"),
    _ELECTION.method("Resign", lambda s: s.election.resign, "election/resign"),
    # These do not need consensus. However, etcd's learners refuse all methods except a few, and
    # these are not among them.
    _HEALTH.method("Check", lambda s: s.health.check),
    _HEALTH.method("List", lambda s: s.health.list),
    _HEALTH.method("Watch", lambda s: s.health.watch),
    # Kvorum's own methods. Those that show keys require permission to read them, or root.
    _INSIGHT.method(
        "Members",
        lambda s: s.insight.forward_to_sidecar,
        "insight/members",
        access=MethodAccessLevel.USER,
    ),
    _INSIGHT.method(
        "Diagnose",
        lambda s: s.insight.forward_to_sidecar,
        "insight/diagnose",
        access=MethodAccessLevel.USER,
    ),
    _INSIGHT.method(
        "Events",
        lambda s: s.insight.forward_to_sidecar,
        "insight/events",
        access=MethodAccessLevel.USER,
    ),
    _INSIGHT.method(
        "Tree",
        lambda s: s.insight.forward_to_sidecar,
        "insight/tree",
        access=MethodAccessLevel.ROLES,
    ),
    _INSIGHT.method(
        "Versions",
        lambda s: s.insight.forward_to_sidecar,
        "insight/versions",
        access=MethodAccessLevel.ROLES,
    ),
    _INSIGHT.method("Writers", lambda s: s.insight.forward_to_sidecar, "insight/writers"),
    _INSIGHT.method(
        "Held",
        lambda s: s.insight.forward_to_sidecar,
        "insight/held",
        access=MethodAccessLevel.ROLES,
    ),
    _INSIGHT.method(
        "Queues",
        lambda s: s.insight.forward_to_sidecar,
        "insight/queues",
        access=MethodAccessLevel.ROLES,
    ),
    _INSIGHT.method(
        "QueueItems",
        lambda s: s.insight.forward_to_sidecar,
        "insight/queue-items",
        access=MethodAccessLevel.ROLES,
    ),
    _INSIGHT.method("Rights", lambda s: s.insight.forward_to_sidecar, "insight/rights"),
    _INSIGHT.method("Traffic", lambda s: s.insight.forward_to_sidecar, "insight/traffic"),
    _INSIGHT.method("Space", lambda s: s.insight.forward_to_sidecar, "insight/space"),
    _INSIGHT.method("Backups", lambda s: s.insight.forward_to_sidecar, "insight/backups"),
    _INSIGHT.method(
        "Visit", lambda s: s.insight.visit, "insight/visit", access=MethodAccessLevel.PUBLIC
    ),
)

METHODS: Final = {rpc.path: rpc for rpc in _METHOD_SPECS}
"""The rows by path, such as ``/etcdserverpb.KV/Range``."""


def rewrite_v3beta_path(path: str) -> str:
    """Return the gateway's current path for an older one: earlier releases used ``/v3beta/``
    instead of ``/v3/``."""
    return "/v3/" + path.removeprefix("/v3beta/") if path.startswith("/v3beta/") else path
