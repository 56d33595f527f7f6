"""Users, roles, members and maintenance."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeVar, get_args, overload

from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import rpc_methods
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Error, InvalidRequest, Unavailable
from kvorum.client.namespace import MISSING, KeyNamespace, OmittedArgumentType, key_to_str
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Endpoint
from kvorum.client.results import Member, MemberStatus, Permission, PermissionType, StrOrBytes
from kvorum.client.rpc_methods import RpcMethod
from kvorum.client.settings import StrPath
from kvorum.client.validation import check_int, check_str

if TYPE_CHECKING:
    from google.protobuf.message import Message

M = TypeVar("M")

_DEFRAGMENT_TIMEOUT_SECONDS: Final = 3600.0
"""Defragmentation can be very slow, so this only protects against a member that hangs."""


class _AdminBase:
    def __init__(self, transport: Transport, view: SessionWithOptions) -> None:
        self._transport = transport
        self._view = view

    async def _call(
        self,
        method: RpcMethod[M],
        request: Message,
        *,
        at: Endpoint | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> M:
        view = self._view
        plan = view.session.call(method, request, timeout or view.timeout, at=at)
        return await self._transport.run(plan)


class AsyncAuth(_AdminBase):
    """Users, roles and permissions. The methods correspond to `etcdctl user` and `etcdctl role`.

    They raise InvalidRequest if a user or role that they name does not exist, and AccessDenied if
    they need the role ``root`` and the client's user lacks it.
    """

    async def enable(self) -> None:
        """Enable authentication, so that every client needs a user. First, create a user named
        ``root`` with the role ``root``, or this raises InvalidRequest."""
        await self._call(rpc_methods.AUTH_ENABLE, pb.AuthEnableRequest())
        # The client may not have a token yet, because none was needed until now.
        self._view.session.auth.token.invalidate()

    async def disable(self) -> None:
        """Disable authentication, so that clients no longer need a user."""
        await self._call(rpc_methods.AUTH_DISABLE, pb.AuthDisableRequest())

    async def users(self) -> list[str]:
        """Return the names of all users."""
        return list((await self._call(rpc_methods.USER_LIST, pb.AuthUserListRequest())).users)

    async def add_user(self, name: str, *, password: str | None) -> None:
        """Create a user. If `password` is None, the user can only authenticate with a client
        certificate. Raises InvalidRequest if the user exists."""
        request = pb.AuthUserAddRequest(name=check_str("name", name))
        if password is None:
            request.options.no_password = True
        else:
            request.password = check_str("password", password)
        await self._call(rpc_methods.USER_ADD, request)

    async def change_password(self, name: str, password: str) -> None:
        """Change a user's password."""
        request = pb.AuthUserChangePasswordRequest(
            name=check_str("name", name), password=check_str("password", password)
        )
        await self._call(rpc_methods.USER_PASSWORD, request)

    async def delete_user(self, name: str) -> None:
        """Delete a user."""
        await self._call(
            rpc_methods.USER_DELETE, pb.AuthUserDeleteRequest(name=check_str("name", name))
        )

    async def roles(self, *, user: str | None = None) -> list[str]:
        """Return the names of all roles, or of the roles that a `user` has."""
        if user is None:
            return list((await self._call(rpc_methods.ROLE_LIST, pb.AuthRoleListRequest())).roles)
        request = pb.AuthUserGetRequest(name=check_str("user", user))
        return list((await self._call(rpc_methods.USER_GET, request)).roles)

    async def add_role(self, name: str) -> None:
        """Create a role, which has no permissions yet. Raises InvalidRequest if it exists."""
        await self._call(rpc_methods.ROLE_ADD, pb.AuthRoleAddRequest(name=check_str("name", name)))

    async def delete_role(self, name: str) -> None:
        """Delete a role. Its users lose the role's permissions."""
        await self._call(
            rpc_methods.ROLE_DELETE, pb.AuthRoleDeleteRequest(role=check_str("name", name))
        )

    async def grant_role(self, user: str, role: str) -> None:
        """Give a user a role."""
        request = pb.AuthUserGrantRoleRequest(
            user=check_str("user", user), role=check_str("role", role)
        )
        await self._call(rpc_methods.USER_GRANT, request)

    async def revoke_role(self, user: str, role: str) -> None:
        """Take a role away from a user. Raises InvalidRequest if the user does not have it."""
        request = pb.AuthUserRevokeRoleRequest(
            name=check_str("user", user), role=check_str("role", role)
        )
        await self._call(rpc_methods.USER_REVOKE, request)

    async def permissions(self, role: str) -> list[Permission]:
        """Return a role's permissions."""
        response = await self._call(
            rpc_methods.ROLE_GET, pb.AuthRoleGetRequest(role=check_str("role", role))
        )
        return [
            _permission_from_proto(self._view.namespace, permission) for permission in response.perm
        ]

    @overload
    async def grant_permission(
        self, role: str, access: PermissionType, key: StrOrBytes
    ) -> None: ...
    @overload
    async def grant_permission(
        self, role: str, access: PermissionType, *, prefix: StrOrBytes
    ) -> None: ...
    @overload
    async def grant_permission(
        self, role: str, access: PermissionType, *, start: StrOrBytes, end: StrOrBytes | None
    ) -> None: ...
    async def grant_permission(
        self,
        role: str,
        access: PermissionType,
        key: StrOrBytes | None = None,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | OmittedArgumentType | None = MISSING,
    ) -> None:
        """Grant a role ``"read"``, ``"write"`` or ``"readwrite"`` access to a key, to all keys with
        a `prefix`, or to the keys from `start` up to `end`."""
        if access not in get_args(PermissionType):
            raise ValueError(f"access must be read, write or readwrite, not {access!r}")
        range_start, range_end = self._view.namespace.resolve_range(key, prefix, start, end)
        perm_type = authpb.Permission.Type.Value(access.upper())
        permission = authpb.Permission(permType=perm_type, key=range_start, range_end=range_end)
        request = pb.AuthRoleGrantPermissionRequest(name=check_str("role", role), perm=permission)
        await self._call(rpc_methods.ROLE_GRANT, request)

    @overload
    async def revoke_permission(self, role: str, key: StrOrBytes) -> None: ...
    @overload
    async def revoke_permission(self, role: str, *, prefix: StrOrBytes) -> None: ...
    @overload
    async def revoke_permission(
        self, role: str, *, start: StrOrBytes, end: StrOrBytes | None
    ) -> None: ...
    async def revoke_permission(
        self,
        role: str,
        key: StrOrBytes | None = None,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | OmittedArgumentType | None = MISSING,
    ) -> None:
        """Revoke a permission. Specify the same key, `prefix`, or `start` and `end` as when it was
        granted, or this raises InvalidRequest."""
        range_start, range_end = self._view.namespace.resolve_range(key, prefix, start, end)
        request = pb.AuthRoleRevokePermissionRequest(
            role=check_str("role", role), key=range_start, range_end=range_end
        )
        await self._call(rpc_methods.ROLE_REVOKE, request)


def _permission_from_proto(namespace: KeyNamespace, permission: authpb.Permission) -> Permission:
    """Convert a protobuf permission. Keys outside the client's namespace keep their full names."""
    access: Any = authpb.Permission.Type.Name(permission.permType).lower()
    in_namespace = permission.key.startswith(namespace.prefix)
    if not in_namespace:
        namespace = KeyNamespace()
    start = namespace.to_client_key(permission.key)
    if not permission.range_end:
        return Permission(access, start, f"{start}\0")
    if permission.range_end == get_prefix_range_end(namespace.prefix):
        return Permission(access, start, None)
    if not permission.range_end.startswith(namespace.prefix):
        return Permission(access, key_to_str(permission.key), key_to_str(permission.range_end))
    return Permission(access, start, namespace.to_client_key(permission.range_end))


class AsyncCluster(_AdminBase):
    """The cluster's members and their maintenance. The methods correspond to etcdctl's commands.
    Members are identified by their IDs, which `members` returns. An unknown ID raises
    InvalidRequest."""

    async def members(self) -> list[Member]:
        """Return all members of the cluster."""
        response = await self._call(
            rpc_methods.MEMBER_LIST, pb.MemberListRequest(linearizable=True)
        )
        return list(map(_member_from_proto, response.members))

    async def add_member(self, *peer_urls: str, learner: bool = False) -> Member:
        """Add a member that other members can reach at `peer_urls`, and return it. Then start the
        new server. A `learner` receives all data, but cannot vote until you promote it.

        Raises InvalidRequest if another member has one of these URLs."""
        urls = [check_str("a peer URL", url) for url in peer_urls]
        request = pb.MemberAddRequest(peerURLs=urls, isLearner=learner)
        return _member_from_proto((await self._call(rpc_methods.MEMBER_ADD, request)).member)

    async def promote_member(self, member: int) -> None:
        """Turn a learner into a voting member. Raises InvalidRequest if the member is not a
        learner, or has not caught up with the leader yet. In the latter case, try again later."""
        await self._call(
            rpc_methods.MEMBER_PROMOTE, pb.MemberPromoteRequest(ID=_check_member_id(member))
        )

    async def update_member(self, member: int, *peer_urls: str) -> None:
        """Change the URLs at which the other members can reach a member."""
        urls = [check_str("a peer URL", url) for url in peer_urls]
        request = pb.MemberUpdateRequest(ID=_check_member_id(member), peerURLs=urls)
        await self._call(rpc_methods.MEMBER_UPDATE, request)

    async def remove_member(self, member: int) -> None:
        """Remove a member from the cluster."""
        await self._call(
            rpc_methods.MEMBER_REMOVE, pb.MemberRemoveRequest(ID=_check_member_id(member))
        )

    async def move_leader(self, member: int) -> None:
        """Make another member the leader. Raises Unavailable if there is no leader at the
        moment."""
        request = pb.MoveLeaderRequest(targetID=_check_member_id(member))
        for endpoint, response in (await self._fetch_member_statuses()).values():
            if response.leader == response.header.member_id:  # only the leader accepts this request
                await self._call(rpc_methods.MOVE_LEADER, request, at=endpoint)
                return
        raise Unavailable("the cluster has no leader, or its leader is not responding")

    async def status(self) -> list[MemberStatus]:
        """Return the status of every member that responds. Raises Unavailable if none does."""
        return [
            MemberStatus(
                endpoint=str(endpoint),
                member=status.header.member_id,
                leader=status.leader,
                version=status.version,
                revision=status.header.revision,
                size=status.dbSize,
                alarms=list(status.errors),
                quota=status.dbSizeQuota,
            )
            for endpoint, status in (await self._fetch_member_statuses()).values()
        ]

    async def compact(self, revision: int) -> None:
        """Delete the history before `revision`. The current value of each key is kept. Raises
        Compacted if the history has already been compacted at this revision or a later one, and
        InvalidRequest if the revision is in the future."""
        await self._call(
            rpc_methods.COMPACT, pb.CompactionRequest(revision=check_int("revision", revision))
        )

    async def defragment(self, member: int) -> None:
        """Release a member's unused disk space. Kvorum continues to handle requests in the
        meantime; etcd does not. Raises InvalidRequest if no member with this ID responds."""
        member = _check_member_id(member)
        statuses = await self._fetch_member_statuses()
        if member not in statuses:
            raise InvalidRequest(f"no member with the ID {member:x} responds")
        await self._call(
            rpc_methods.DEFRAGMENT,
            pb.DefragmentRequest(),
            at=statuses[member][0],
            timeout=_DEFRAGMENT_TIMEOUT_SECONDS,
        )

    async def disarm(self) -> None:
        """Disarm all alarms."""
        for alarm in (await self._call(rpc_methods.ALARM, pb.AlarmRequest())).alarms:
            request = pb.AlarmRequest(
                action=pb.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm
            )
            await self._call(rpc_methods.ALARM, request)

    async def snapshot(self, path: StrPath) -> int:
        """Save a backup to the file `path`, and return the backup's revision. The file appears, or
        replaces an older one, only when the backup is complete and verified.
        `etcdutl snapshot restore` restores it. The client's timeout only limits the time to reach
        a member, because a large database takes minutes."""
        from kvorum.client.aio.snapshot import save_snapshot

        background = self._transport.background
        return await background.run(
            lambda: save_snapshot(background.transport, self._view, path, patient=True)
        )

    async def _fetch_member_statuses(self) -> dict[int, tuple[Endpoint, pb.StatusResponse]]:
        """Return the members that respond, by ID. Raises Unavailable if none does."""
        # This also finds the addresses of all members. It does not require a majority.
        await self._call(rpc_methods.STATUS, pb.StatusRequest())
        statuses: dict[int, tuple[Endpoint, pb.StatusResponse]] = {}
        last_error: Error = Unavailable("no member responds")
        for endpoint in tuple(self._view.session.endpoints):
            try:
                response = await self._call(rpc_methods.STATUS, pb.StatusRequest(), at=endpoint)
            except Error as error:
                last_error = error
            else:
                statuses.setdefault(response.header.member_id, (endpoint, response))
        if not statuses:
            raise last_error
        return statuses


def _check_member_id(member: int) -> int:
    """Check a member's ID. It is an unsigned 64-bit number, unlike all other numbers in etcd."""
    return check_int("member", member, maximum=2**64 - 1)


def _member_from_proto(member: pb.Member) -> Member:
    return Member(
        member.ID, member.name, list(member.peerURLs), list(member.clientURLs), member.isLearner
    )
