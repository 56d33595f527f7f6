"""The effect of each kind of log entry on the replicated state, as a table with a row for every
request that a log can contain.

All members apply the same entries with this code, and must get equal results. So nothing here may
depend on the clock, on settings that can differ between members, or on the progress of background
work.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from kvorum._common import errors
from kvorum._common.log import get_logger
from kvorum._common.types import LeaseID, MemberID, Principal
from kvorum._member.alarm import AlarmStore, get_alarm_name
from kvorum._member.lease.lessor import Lessor
from kvorum._member.membership import RaftCluster
from kvorum._member.mvcc.store import Store
from kvorum._member.server.apply.auth_applier import AuthApplier
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import CONF_CHANGE
from kvorum._member.server.kv.permissions import PermissionChecker
from kvorum._member.server.kv.quota import LEASE_COST_BYTES, BackendQuota, compute_quota_cost
from kvorum._member.server.kv.request_types import DeleteOp, KvRequest, PutOp
from kvorum._member.server.kv.txn import (
    DeferredResponse,
    WriteSteps,
    check_put_preconditions,
    execute_delete,
    execute_put,
    execute_write_txn,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_int64_field

EntryHandler = Callable[[Any], bytes | DeferredResponse | WriteSteps]
"""Applies a request, and returns the body of the response, without the header. If it may take long,
it returns the steps that do so.

If it raises an `EtcdError`, that is the response, and nothing was changed. The only exception is
`errors.NoSpace` without an active NOSPACE alarm, which means that the request was fully applied.
A `CorruptRecordError` before the first change delays the entry. Any other exception stops the
member.
"""

_BLOCKED_BY_CORRUPT_ALARM: Final = frozenset(
    ("put", "delete_range", "txn", "compaction", "lease_grant", "lease_revoke")
)

lg = get_logger(__name__)


@dataclass(eq=False, repr=False, kw_only=True)
class StateMachine:
    """The replicated state: keys, leases, users, alarms, and what the cluster knows about its
    members.

    ``no_space`` and ``corrupt`` say whether any member has raised that alarm. ``batch`` collects
    all changes other than those to keys.
    """

    store: Store
    lessor: Lessor
    alarms: AlarmStore
    cluster: RaftCluster
    quota: BackendQuota
    users: AuthApplier
    permissions: PermissionChecker

    def __post_init__(self) -> None:
        self.batch = AppliedBatch()
        self.no_space = False
        self.corrupt = False
        self.needs_response = True
        """Whether a client of this member is waiting for the response to the next request. If not,
        a transaction can skip its reads."""
        self._has_lease = self.lessor.has_lease
        self.load_alarms()

    def build_handlers(self) -> dict[str, EntryHandler]:
        """Return the handlers, by the name of a request's field in InternalRaftRequest."""
        users = self.users
        return {
            "put": self._apply_put,
            "delete_range": self._apply_delete_range,
            "txn": self._apply_txn,
            "compaction": self._apply_compaction,
            "lease_grant": self._apply_lease_grant,
            "lease_revoke": self._apply_lease_revoke,
            "lease_checkpoint": self._apply_lease_checkpoint,
            "alarm": self._apply_alarm,
            "cluster_version_set": self._apply_cluster_version_set,
            "cluster_member_attr_set": self._apply_cluster_member_attr_set,
            "downgrade_info_set": self._apply_downgrade_info_set,
            # etcd logs this request only to test whether an older version can read a log.
            "downgrade_version_test": _apply_noop,
            # A proposed membership change that Raft could not accept. Raft appended an empty entry
            # instead, with the proposal still attached.
            CONF_CHANGE: _reject_conf_change,
            # etcd's members send these queries through the log to get up-to-date responses. The
            # member that received the query responds; the others have nothing to do.
            "range": _apply_noop,
            "auth_status": _apply_noop,
            "auth_user_get": _apply_noop,
            "auth_user_list": _apply_noop,
            "auth_role_get": _apply_noop,
            "auth_role_list": _apply_noop,
            "authenticate": users.authenticate,
            "auth_enable": users.enable,
            "auth_disable": users.disable,
            "auth_user_add": users.add_user,
            "auth_user_delete": users.delete_user,
            "auth_user_change_password": users.change_password,
            "auth_user_grant_role": users.grant_role,
            "auth_user_revoke_role": users.revoke_role,
            "auth_role_add": users.add_role,
            "auth_role_delete": users.delete_role,
            "auth_role_grant_permission": users.grant_permission,
            "auth_role_revoke_permission": users.revoke_permission,
        }

    def load_alarms(self) -> None:
        """Read the active kinds of alarms from the alarm store."""
        self.no_space = self.alarms.is_active(pb.NOSPACE)
        self.corrupt = self.alarms.is_active(pb.CORRUPT)

    @property
    def is_auth_enabled(self) -> bool:
        """Whether authentication is enabled, so that each request must be authorized."""
        return self.users.auth.enabled

    def authorize(self, kind: str, request: Any, principal: Principal) -> None:
        """Raise an `EtcdError` if the principal may not make this request, or if an alarm forbids
        it. As in etcd, alarms are checked first, so even a caller without permission gets the
        alarm's error."""
        error = self.get_alarm_error(kind, request)
        if error is not None:
            raise error
        self.permissions.check(kind, request, principal)

    def get_alarm_error(self, kind: str, request: Any) -> type[errors.EtcdError] | None:
        """Return the error of an active alarm that forbids this request, if there is one."""
        if self.corrupt and kind in _BLOCKED_BY_CORRUPT_ALARM:
            return errors.Corrupt
        if self.no_space and (
            kind in ("put", "lease_grant") or (kind == "txn" and compute_quota_cost(request))
        ):
            return errors.NoSpace
        return None

    # Keys

    def _raise_if_corrupt(self) -> None:
        if self.corrupt:
            raise errors.Corrupt

    def _apply_put(self, request: KvRequest) -> bytes | DeferredResponse:
        if self.corrupt or self.no_space:
            raise errors.Corrupt if self.corrupt else errors.NoSpace
        # Like etcd, also apply the request that exceeds the quota, and raise the alarm afterwards.
        # The alarm is an entry in the log, so all members reject the same requests from that point
        # on. The size of the database differs between members, so it must not decide what is
        # written.
        within_quota = self.quota.has_headroom or self.quota.allows(compute_quota_cost(request))
        body: bytes | DeferredResponse = b""
        put = request.steps[0]
        assert isinstance(put, PutOp)
        check_put_preconditions(self.store, put, self._has_lease)
        if put.reads_previous():
            body = execute_put(self.store, put)
        else:
            self.store.put(put.key, put.value, put.lease)
        if not within_quota:
            raise errors.NoSpace
        return body

    def _apply_delete_range(self, request: KvRequest) -> WriteSteps:
        self._raise_if_corrupt()
        delete = request.steps[0]
        assert isinstance(delete, DeleteOp)
        return execute_delete(self.store, delete)

    def _apply_txn(self, request: KvRequest) -> WriteSteps:
        self._raise_if_corrupt()
        within_quota = True
        # A transaction without puts costs nothing, because it may delete keys to free space.
        if self.no_space or not self.quota.has_headroom:
            cost = compute_quota_cost(request)
            if cost and self.no_space:
                raise errors.NoSpace
            within_quota = self.quota.allows(cost)
        steps = execute_write_txn(
            self.store, request, self._has_lease, needs_response=self.needs_response
        )
        return steps if within_quota else _fail_after(steps)

    def _apply_compaction(self, request: pb.CompactionRequest) -> bytes:
        self._raise_if_corrupt()
        self.store.compact(request.revision)
        compact_rev = self.store.compact_rev  # the oldest revision that can still be read
        assert compact_rev == request.revision, (compact_rev, request.revision)
        return b""

    # Leases

    def _apply_lease_grant(self, request: pb.LeaseGrantRequest) -> bytes:
        if self.corrupt or self.no_space:
            raise errors.Corrupt if self.corrupt else errors.NoSpace
        # As with puts, the lease is granted even if it exceeds the quota.
        within_quota = self.quota.allows(LEASE_COST_BYTES)
        ttl = self.lessor.grant(LeaseID(request.ID), request.TTL)
        assert ttl >= request.TTL, (ttl, request.TTL)  # it may be extended, see `LessorLimits`
        assert self.lessor.has_lease(LeaseID(request.ID)), request.ID
        if not within_quota:
            raise errors.NoSpace
        return encode_int64_field(2, request.ID) + encode_int64_field(3, ttl)

    def _apply_lease_revoke(self, request: pb.LeaseRevokeRequest) -> WriteSteps:
        self._raise_if_corrupt()
        lease = LeaseID(request.ID)
        self.lessor.begin_revoke(lease)
        # The lease and its keys are deleted in the same commit. Otherwise, a crash between the two
        # would leave keys that no lease ever deletes.
        write = self.store.begin_write()
        yield from write.delete_lease_keys(lease)
        self.lessor.revoke(lease)
        write.end()
        yield b""

    def _apply_lease_checkpoint(self, request: pb.LeaseCheckpointRequest) -> bytes:
        for checkpoint in request.checkpoints:
            self.lessor.checkpoint(LeaseID(checkpoint.ID), checkpoint.remaining_TTL)
            lease = self.lessor.get(LeaseID(checkpoint.ID))
            remaining = checkpoint.remaining_TTL
            assert lease is None or lease.remaining == remaining, (lease.remaining, remaining)
        return b""

    # The cluster

    def _apply_alarm(self, request: pb.AlarmRequest) -> bytes:
        member = MemberID(request.memberID)
        changed: list[pb.AlarmMember] = []
        if request.action == pb.AlarmRequest.GET:
            changed = self.alarms.get(request.alarm)
        elif request.action == pb.AlarmRequest.ACTIVATE and request.alarm != pb.NONE:
            # Activating the alarm type NONE does nothing, as in etcd.
            changed = [self.alarms.activate(member, request.alarm)]
            assert self.alarms.is_active(request.alarm), request.alarm
            lg.warn("alarm raised", alarm=get_alarm_name(request.alarm), member_id=f"{member:x}")
        elif request.action == pb.AlarmRequest.DEACTIVATE:
            removed = self.alarms.deactivate(member, request.alarm)
            changed = [removed] if removed is not None else []
        # The new alarms apply to the following entries of the same batch, as on every member.
        self.load_alarms()
        return b"".join(encode_delimited(2, alarm.SerializeToString()) for alarm in changed)

    def _apply_cluster_version_set(self, request: Any) -> bytes:
        old_version = self.cluster.version
        self.cluster.set_version(request.ver)
        assert self.cluster.version == request.ver, (self.cluster.version, request.ver)
        self.record_version_change(old_version)
        return b""

    def record_version_change(self, old_version: str) -> None:
        """Notify the subscribers of the batch if the cluster version is no longer
        ``old_version``."""
        new_version = self.cluster.version
        if new_version != old_version:
            lg.info("set cluster version", cluster_version=new_version)
            self.batch.version_changed = True

    def _apply_cluster_member_attr_set(self, request: Any) -> bytes:
        attributes = request.member_attributes
        # If the member was removed in the meantime, this does nothing.
        self.cluster.set_attributes(
            MemberID(request.member_ID), attributes.name, attributes.client_urls
        )
        member = self.cluster.members.get(MemberID(request.member_ID))
        assert member is None or member.name == attributes.name, (member, attributes.name)
        return b""

    def _apply_downgrade_info_set(self, request: Any) -> bytes:
        self.cluster.set_downgrade(request.enabled, request.ver)
        target = self.cluster.downgrade_target
        assert request.enabled or not target, (request.enabled, target)
        return b""


def _fail_after(steps: WriteSteps) -> WriteSteps:
    """Apply a request that exceeds the quota."""
    for step in steps:
        if isinstance(step, (bytes, DeferredResponse)):
            raise errors.NoSpace
        yield step


def _apply_noop(request: Any) -> bytes:
    """Do nothing, for requests that do not affect the state. The member that received the request
    responds to it."""
    return b""


def _reject_conf_change(request: Any) -> bytes:
    """Notify the proposer that its membership change was not applied."""
    raise errors.RequestTooManyRequests
