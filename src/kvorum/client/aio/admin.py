"""Users, roles, members and maintenance."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeVar, get_args, overload

from kvorum.client import methods
from kvorum.client.aio.transport import Transport
from kvorum.client.arguments import text, whole
from kvorum.client.data import Access, Data, Member, Permission, Status
from kvorum.client.errors import Error, Refused, Unavailable
from kvorum.client.methods import Method
from kvorum.client.plans.keys import View
from kvorum.client.session import Endpoint
from kvorum.client.settings import Path
from kvorum.client.spaces import MISSING, Missing, Space, decode
from kvorum.common.keyranges import end_of
from kvorum.common.pb import authpb
from kvorum.common.pb import etcdserverpb as pb

if TYPE_CHECKING:
    from google.protobuf.message import Message

M = TypeVar("M")

_DEFRAGMENT_TIME: Final = 3600.0
"""Seconds. Defragmentation can take very long, so this only protects against a member that
hangs."""


class _Room:
    def __init__(self, transport: Transport, view: View) -> None:
        self._transport = transport
        self._view = view

    async def _ask(
        self,
        method: Method[M],
        request: Message,
        *,
        at: Endpoint | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> M:
        view = self._view
        plan = view.session.ask(method, request, timeout or view.timeout, at=at)
        return await self._transport.run(plan)


class AsyncAuth(_Room):
    """Users, roles and permissions. The methods correspond to `etcdctl user` and `etcdctl role`."""

    async def enable(self) -> None:
        """Enable authentication, so that every client needs a user. First, create a user named
        ``root`` with the role ``root``."""
        await self._ask(methods.AUTH_ENABLE, pb.AuthEnableRequest())
        # The client may not have a token yet, because none was needed until now.
        self._view.session.forget_token()

    async def disable(self) -> None:
        """Disable authentication, so that clients no longer need a user."""
        await self._ask(methods.AUTH_DISABLE, pb.AuthDisableRequest())

    async def users(self) -> list[str]:
        """Return the names of all users."""
        return list((await self._ask(methods.USER_LIST, pb.AuthUserListRequest())).users)

    async def add_user(self, name: str, *, password: str | None) -> None:
        """Create a user. If `password` is None, the user can only authenticate with a client
        certificate."""
        request = pb.AuthUserAddRequest(name=text("name", name))
        if password is None:
            request.options.no_password = True
        else:
            request.password = text("password", password)
        await self._ask(methods.USER_ADD, request)

    async def change_password(self, name: str, password: str) -> None:
        """Change a user's password."""
        request = pb.AuthUserChangePasswordRequest(
            name=text("name", name), password=text("password", password)
        )
        await self._ask(methods.USER_PASSWORD, request)

    async def delete_user(self, name: str) -> None:
        """Delete a user."""
        await self._ask(methods.USER_DELETE, pb.AuthUserDeleteRequest(name=text("name", name)))

    async def roles(self, *, user: str | None = None) -> list[str]:
        """Return the names of all roles, or of the roles that a `user` has."""
        if user is None:
            return list((await self._ask(methods.ROLE_LIST, pb.AuthRoleListRequest())).roles)
        request = pb.AuthUserGetRequest(name=text("user", user))
        return list((await self._ask(methods.USER_GET, request)).roles)

    async def add_role(self, name: str) -> None:
        """Create a role, which has no permissions yet."""
        await self._ask(methods.ROLE_ADD, pb.AuthRoleAddRequest(name=text("name", name)))

    async def delete_role(self, name: str) -> None:
        """Delete a role. Its users lose the role's permissions."""
        await self._ask(methods.ROLE_DELETE, pb.AuthRoleDeleteRequest(role=text("name", name)))

    async def grant_role(self, user: str, role: str) -> None:
        """Give a user a role."""
        request = pb.AuthUserGrantRoleRequest(user=text("user", user), role=text("role", role))
        await self._ask(methods.USER_GRANT, request)

    async def revoke_role(self, user: str, role: str) -> None:
        """Take a role away from a user."""
        request = pb.AuthUserRevokeRoleRequest(name=text("user", user), role=text("role", role))
        await self._ask(methods.USER_REVOKE, request)

    async def permissions(self, role: str) -> list[Permission]:
        """Return a role's permissions."""
        answer = await self._ask(methods.ROLE_GET, pb.AuthRoleGetRequest(role=text("role", role)))
        return [_permission(self._view.space, found) for found in answer.perm]

    @overload
    async def grant_permission(self, role: str, access: Access, key: Data) -> None: ...
    @overload
    async def grant_permission(self, role: str, access: Access, *, prefix: Data) -> None: ...
    @overload
    async def grant_permission(
        self, role: str, access: Access, *, start: Data, end: Data | None
    ) -> None: ...
    async def grant_permission(
        self,
        role: str,
        access: Access,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | Missing | None = MISSING,
    ) -> None:
        """Grant a role ``"read"``, ``"write"`` or ``"readwrite"`` access to a key, to all keys with
        a `prefix`, or to the keys from `start` up to `end`."""
        if access not in get_args(Access):
            raise ValueError(f"access must be read, write or readwrite, not {access!r}")
        first, after = self._view.space.span(key, prefix, start, end)
        kind = authpb.Permission.Type.Value(access.upper())
        granted = authpb.Permission(permType=kind, key=first, range_end=after)
        request = pb.AuthRoleGrantPermissionRequest(name=text("role", role), perm=granted)
        await self._ask(methods.ROLE_GRANT, request)

    @overload
    async def revoke_permission(self, role: str, key: Data) -> None: ...
    @overload
    async def revoke_permission(self, role: str, *, prefix: Data) -> None: ...
    @overload
    async def revoke_permission(self, role: str, *, start: Data, end: Data | None) -> None: ...
    async def revoke_permission(
        self,
        role: str,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | Missing | None = MISSING,
    ) -> None:
        """Revoke a permission. Specify the same key, `prefix`, or `start` and `end` as when it was
        granted."""
        first, after = self._view.space.span(key, prefix, start, end)
        request = pb.AuthRoleRevokePermissionRequest(
            role=text("role", role), key=first, range_end=after
        )
        await self._ask(methods.ROLE_REVOKE, request)


def _permission(space: Space, found: authpb.Permission) -> Permission:
    """Keys outside the client's namespace keep their full names."""
    access: Any = authpb.Permission.Type.Name(found.permType).lower()
    is_inside = found.key.startswith(space.prefix)
    if not is_inside:
        space = Space()
    start = space.name(found.key)
    if not found.range_end:
        return Permission(access, start, f"{start}\0")
    if found.range_end == end_of(space.prefix):
        return Permission(access, start, None)
    if not found.range_end.startswith(space.prefix):
        return Permission(access, decode(found.key), decode(found.range_end))
    return Permission(access, start, space.name(found.range_end))


class AsyncCluster(_Room):
    """The cluster's members and their maintenance. The methods correspond to etcdctl's commands.
    Members are identified by their IDs, which `members` returns."""

    async def members(self) -> list[Member]:
        """Return all members of the cluster."""
        answer = await self._ask(methods.MEMBER_LIST, pb.MemberListRequest(linearizable=True))
        return list(map(_member, answer.members))

    async def add_member(self, *peer_urls: str, learner: bool = False) -> Member:
        """Add a member that other members can reach at `peer_urls`, and return it. Then start the
        new server. A `learner` receives all data, but cannot vote until you promote it."""
        urls = [text("a peer URL", url) for url in peer_urls]
        request = pb.MemberAddRequest(peerURLs=urls, isLearner=learner)
        return _member((await self._ask(methods.MEMBER_ADD, request)).member)

    async def promote_member(self, member: int) -> None:
        """Turn a learner into a voting member."""
        await self._ask(methods.MEMBER_PROMOTE, pb.MemberPromoteRequest(ID=_id(member)))

    async def update_member(self, member: int, *peer_urls: str) -> None:
        """Change the URLs at which the other members can reach a member."""
        urls = [text("a peer URL", url) for url in peer_urls]
        request = pb.MemberUpdateRequest(ID=_id(member), peerURLs=urls)
        await self._ask(methods.MEMBER_UPDATE, request)

    async def remove_member(self, member: int) -> None:
        """Remove a member from the cluster."""
        await self._ask(methods.MEMBER_REMOVE, pb.MemberRemoveRequest(ID=_id(member)))

    async def move_leader(self, member: int) -> None:
        """Make another member the leader. Raises Unavailable if there is no leader at the
        moment."""
        request = pb.MoveLeaderRequest(targetID=_id(member))
        for endpoint, answer in (await self._found()).values():
            if answer.leader == answer.header.member_id:  # only the leader accepts this request
                await self._ask(methods.MOVE_LEADER, request, at=endpoint)
                return
        raise Unavailable("the cluster has no leader, or its leader is not responding")

    async def status(self) -> list[Status]:
        """Return the status of every member that responds. Raises Unavailable if none does."""
        return [
            Status(
                endpoint=str(endpoint),
                member=one.header.member_id,
                leader=one.leader,
                version=one.version,
                revision=one.header.revision,
                size=one.dbSize,
                alarms=list(one.errors),
            )
            for endpoint, one in (await self._found()).values()
        ]

    async def compact(self, revision: int) -> None:
        """Delete the history before `revision`. The current value of each key is kept."""
        await self._ask(methods.COMPACT, pb.CompactionRequest(revision=whole("revision", revision)))

    async def defragment(self, member: int) -> None:
        """Release a member's unused disk space. Kvorum continues to handle requests in the
        meantime; etcd does not. Raises Refused if no member with this ID responds."""
        member = _id(member)
        found = await self._found()
        if member not in found:
            raise Refused(f"no member with the ID {member:x} responds")
        await self._ask(
            methods.DEFRAGMENT,
            pb.DefragmentRequest(),
            at=found[member][0],
            timeout=_DEFRAGMENT_TIME,
        )

    async def disarm(self) -> None:
        """Disarm all alarms."""
        for alarm in (await self._ask(methods.ALARM, pb.AlarmRequest())).alarms:
            request = pb.AlarmRequest(
                action=pb.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm
            )
            await self._ask(methods.ALARM, request)

    async def snapshot(self, path: Path) -> int:
        """Save a backup to the file `path`, and return the backup's revision. The file appears, or
        replaces an older one, only when the backup is complete and verified.
        `etcdutl snapshot restore` restores it."""
        from kvorum.client.aio.snapshot import save

        background = self._transport.background
        return await background.run(lambda: save(background.transport, self._view, path))

    async def _found(self) -> dict[int, tuple[Endpoint, pb.StatusResponse]]:
        """Return the members that respond, by ID. Raises Unavailable if none does."""
        # This also finds the addresses of all members. It does not require a majority.
        await self._ask(methods.STATUS, pb.StatusRequest())
        answers: dict[int, tuple[Endpoint, pb.StatusResponse]] = {}
        failure: Error = Unavailable("no member responds")
        for endpoint in tuple(self._view.session.endpoints):
            try:
                answer = await self._ask(methods.STATUS, pb.StatusRequest(), at=endpoint)
            except Error as error:
                failure = error
            else:
                answers.setdefault(answer.header.member_id, (endpoint, answer))
        if not answers:
            raise failure
        return answers


def _id(member: int) -> int:
    """Check a member's ID. It is an unsigned 64-bit number, unlike all other numbers in etcd."""
    return whole("member", member, most=2**64 - 1)


def _member(found: pb.Member) -> Member:
    return Member(
        found.ID, found.name, list(found.peerURLs), list(found.clientURLs), found.isLearner
    )
