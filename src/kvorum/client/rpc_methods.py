"""The gRPC methods that the client calls, and how each may be retried."""

from __future__ import annotations

from typing import Final, Generic, NamedTuple, TypeVar

from kvorum._wire.pb import etcdserverpb as pb

M = TypeVar("M")


class RpcMethod(NamedTuple, Generic[M]):
    path: str
    response_type: type[M]
    retryable: bool = False
    """Whether the method is idempotent, so that it can be retried even if the first attempt may
    have succeeded."""
    writes: bool = False
    """For methods that are retryable only because the caller opted in. If all attempts fail, it is
    unknown whether one of them took effect."""
    local: bool = False
    """Whether a member can respond on its own, even without a leader."""


def _define_method(name: str, response_type: type[M], **options: bool) -> RpcMethod[M]:
    return RpcMethod(f"/etcdserverpb.{name}", response_type, **options)


RANGE: Final = _define_method("KV/Range", pb.RangeResponse, retryable=True)
PUT: Final = _define_method("KV/Put", pb.PutResponse)
RETRYABLE_PUT: Final = PUT._replace(retryable=True, writes=True)
DELETE: Final = _define_method("KV/DeleteRange", pb.DeleteRangeResponse)
RETRYABLE_DELETE: Final = DELETE._replace(retryable=True, writes=True)
RANGE_STREAM: Final = _define_method("KV/RangeStream", pb.RangeStreamResponse, retryable=True)
TXN: Final = _define_method("KV/Txn", pb.TxnResponse)
RETRYABLE_TXN: Final = TXN._replace(retryable=True, writes=True)
IDEMPOTENT_TXN: Final = _define_method("KV/Txn", pb.TxnResponse, retryable=True)
"""For transactions that only read, or that detect whether an earlier attempt succeeded."""
COMPACT: Final = _define_method("KV/Compact", pb.CompactionResponse)
WATCH: Final = _define_method("Watch/Watch", pb.WatchResponse, retryable=True)

LEASE_GRANT: Final = _define_method("Lease/LeaseGrant", pb.LeaseGrantResponse, retryable=True)
"""Retryable because an unused lease expires automatically."""
LEASE_REVOKE: Final = _define_method("Lease/LeaseRevoke", pb.LeaseRevokeResponse, retryable=True)
KEEP_ALIVE: Final = _define_method(
    "Lease/LeaseKeepAlive", pb.LeaseKeepAliveResponse, retryable=True
)
"""In etcd's API, this is a stream of requests and responses. The client sends one request per call,
so that a renewal can fail over to another server like every other request."""
TIME_TO_LIVE: Final = _define_method(
    "Lease/LeaseTimeToLive", pb.LeaseTimeToLiveResponse, retryable=True
)
LEASES: Final = _define_method("Lease/LeaseLeases", pb.LeaseLeasesResponse, retryable=True)

MEMBER_LIST: Final = _define_method(
    "Cluster/MemberList", pb.MemberListResponse, retryable=True, local=True
)
MEMBER_ADD: Final = _define_method("Cluster/MemberAdd", pb.MemberAddResponse)
MEMBER_REMOVE: Final = _define_method("Cluster/MemberRemove", pb.MemberRemoveResponse)
MEMBER_PROMOTE: Final = _define_method("Cluster/MemberPromote", pb.MemberPromoteResponse)
MEMBER_UPDATE: Final = _define_method("Cluster/MemberUpdate", pb.MemberUpdateResponse)

ALARM: Final = _define_method("Maintenance/Alarm", pb.AlarmResponse)
STATUS: Final = _define_method("Maintenance/Status", pb.StatusResponse, retryable=True, local=True)
DEFRAGMENT: Final = _define_method("Maintenance/Defragment", pb.DefragmentResponse, local=True)
DOWNGRADE: Final = _define_method("Maintenance/Downgrade", pb.DowngradeResponse)
HASH_KV: Final = _define_method("Maintenance/HashKV", pb.HashKVResponse, retryable=True, local=True)
SNAPSHOT: Final = _define_method(
    "Maintenance/Snapshot", pb.SnapshotResponse, retryable=True, local=True
)
MOVE_LEADER: Final = _define_method("Maintenance/MoveLeader", pb.MoveLeaderResponse)

AUTHENTICATE: Final = _define_method("Auth/Authenticate", pb.AuthenticateResponse, retryable=True)
AUTH_ENABLE: Final = _define_method("Auth/AuthEnable", pb.AuthEnableResponse)
AUTH_DISABLE: Final = _define_method("Auth/AuthDisable", pb.AuthDisableResponse)
AUTH_STATUS: Final = _define_method("Auth/AuthStatus", pb.AuthStatusResponse, retryable=True)
USER_ADD: Final = _define_method("Auth/UserAdd", pb.AuthUserAddResponse)
USER_GET: Final = _define_method("Auth/UserGet", pb.AuthUserGetResponse, retryable=True)
USER_LIST: Final = _define_method("Auth/UserList", pb.AuthUserListResponse, retryable=True)
USER_DELETE: Final = _define_method("Auth/UserDelete", pb.AuthUserDeleteResponse)
USER_PASSWORD: Final = _define_method("Auth/UserChangePassword", pb.AuthUserChangePasswordResponse)
USER_GRANT: Final = _define_method("Auth/UserGrantRole", pb.AuthUserGrantRoleResponse)
USER_REVOKE: Final = _define_method("Auth/UserRevokeRole", pb.AuthUserRevokeRoleResponse)
ROLE_ADD: Final = _define_method("Auth/RoleAdd", pb.AuthRoleAddResponse)
ROLE_GET: Final = _define_method("Auth/RoleGet", pb.AuthRoleGetResponse, retryable=True)
ROLE_LIST: Final = _define_method("Auth/RoleList", pb.AuthRoleListResponse, retryable=True)
ROLE_DELETE: Final = _define_method("Auth/RoleDelete", pb.AuthRoleDeleteResponse)
ROLE_GRANT: Final = _define_method("Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionResponse)
ROLE_REVOKE: Final = _define_method(
    "Auth/RoleRevokePermission", pb.AuthRoleRevokePermissionResponse
)
