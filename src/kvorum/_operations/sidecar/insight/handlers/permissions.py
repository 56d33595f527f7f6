"""Implements the Rights RPC: who can access a key or a prefix, and through which roles."""

from __future__ import annotations

from collections.abc import Iterable, MutableSequence, Sequence
from typing import Any, Final, NamedTuple

from kvorum._common.key_ranges import KeyRangeSet, prefix_range
from kvorum._common.reserved_names import JOIN_USER_PREFIX, is_reserved_key
from kvorum._member.auth import ROOT
from kvorum._member.auth.range_perms import OPEN_RANGE_END
from kvorum._member.backend import Bucket
from kvorum._member.backend.reader import BackendReader
from kvorum._member.ipc import to_server
from kvorum._operations.sidecar.insight.field_visibility import AccessLevel
from kvorum._operations.sidecar.insight.handlers.base import (
    CooperativeTask,
    FanOutHandler,
    InsightHandler,
    run_in_time_slices,
)
from kvorum._wire.pb import authpb
from kvorum._wire.pb import insightpb as pb

MAX_RANGES_PER_USER: Final = 100
"""Maximum number of ranges to list for one user."""

_KeySpan = tuple[bytes, bytes | None]
"""A range from one key up to another, which is not included. None is the end of all keys."""
_READ_PERMISSIONS: Final = (authpb.Permission.READ, authpb.Permission.READWRITE)
_WRITE_PERMISSIONS: Final = (authpb.Permission.WRITE, authpb.Permission.READWRITE)


class _RolePrefixAccess(NamedTuple):
    """What a role allows under the prefix."""

    reads: list[_KeySpan]
    writes: list[_KeySpan]


class PrefixPermissionsHandler(InsightHandler):
    """Who can read and write under a prefix. Users who can do neither are not listed, nor are
    join token users, unless they have been granted other permissions."""

    method = "Rights"
    request_type = pb.RightsRequest
    access_level = AccessLevel.READERS

    async def handle_local(self, request: pb.RightsRequest) -> pb.RightsResponse:
        store = await self.context.files.refresh()
        return await run_in_time_slices(_list_permissions(store.reader, _get_span(request)))

    async def handle(self, request: pb.RightsRequest) -> pb.RightsResponse:
        response = await self.handle_local(request)
        seen: pb.RightsResponse = await self.insight.query(UserLastSeenHandler.method, request)
        times = {row.user: row.last_seen for row in seen.rights}
        for row in response.rights:
            if row.user in times:
                row.last_seen = times[row.user]
        return response


class UserLastSeenHandler(FanOutHandler):
    """When users last sent a request. Each member only knows its own callers since it was started.
    Clients see this in the response of Rights."""

    method = "Seen"
    request_type = pb.RightsRequest

    async def handle_local(self, request: pb.RightsRequest) -> pb.RightsResponse:
        now, idle_times = (
            self.context.unix_time(),
            await self.context.server.request(to_server.USER_IDLE_TIMES),
        )
        return _build_last_seen_response(
            (user, round((now - idle_seconds) * 1000)) for user, idle_seconds in idle_times.items()
        )

    def merge_responses(
        self, request: Any, responses: Sequence[pb.RightsResponse]
    ) -> pb.RightsResponse:
        # The latest time of each user comes last.
        return _build_last_seen_response(
            sorted((row.user, row.last_seen) for response in responses for row in response.rights)
        )


def _build_last_seen_response(times: Iterable[tuple[str, int]]) -> pb.RightsResponse:
    rows = [pb.Right(user=user, last_seen=time) for user, time in dict(times).items()]
    return pb.RightsResponse(rights=rows)


def _get_span(request: pb.RightsRequest) -> _KeySpan:
    if request.exact:
        return request.prefix, request.prefix + b"\0"
    key, end = prefix_range(request.prefix)
    return key, None if end == OPEN_RANGE_END else end


def _list_permissions(
    backend: BackendReader, requested: _KeySpan
) -> CooperativeTask[pb.RightsResponse]:
    access_by_role: dict[str, _RolePrefixAccess] = {
        ROOT: _RolePrefixAccess([requested], [requested])
    }
    # The store can change at each yield.
    roles, users = (
        backend.range(name, b"", None) for name in (Bucket.AUTH_ROLES, Bucket.AUTH_USERS)
    )
    token_roles = set()
    for name, role in roles:
        # The role root allows everything, regardless of its permissions.
        permissions = authpb.Role.FromString(role).keyPermission
        access_by_role.setdefault(
            name.decode(errors="replace"), _compute_role_access(permissions, requested)
        )
        if _is_join_token_name(name) and all(
            is_reserved_key(permission.key, permission.range_end) for permission in permissions
        ):
            token_roles.add(name.decode(errors="replace"))
        yield
    rows, count = [], len(users)
    for name, user in users:
        granted = authpb.User.FromString(user).roles
        row = _summarize_user_access(
            name.decode(errors="replace"), granted, access_by_role, requested
        )
        if _is_join_token_name(name) and token_roles.issuperset(granted):
            count -= 1
        elif row.roles:
            rows.append(row)
        yield
    rows.sort(key=lambda row: (-row.writes, -row.reads, row.user))
    return pb.RightsResponse(rights=rows, users=count)


def _is_join_token_name(name: bytes) -> bool:
    return name.startswith(JOIN_USER_PREFIX.encode())


def _compute_role_access(
    permissions: Iterable[authpb.Permission], requested: _KeySpan
) -> _RolePrefixAccess:
    access = _RolePrefixAccess([], [])
    for permission in permissions:
        span = _intersect_permission(permission, requested)
        if span is not None:
            if permission.permType in _READ_PERMISSIONS:
                access.reads.append(span)
            if permission.permType in _WRITE_PERMISSIONS:
                access.writes.append(span)
    return access


def _intersect_permission(permission: authpb.Permission, requested: _KeySpan) -> _KeySpan | None:
    """Return the part of a span that a permission covers, or None if there is none."""
    start, end = permission.key, permission.range_end
    if not start:
        return None  # old versions of etcd accept this permission, but it allows nothing
    ends = [None if end == OPEN_RANGE_END else end or start + b"\0", requested[1]]
    start, stop = (
        max(start, requested[0]),
        min((end for end in ends if end is not None), default=None),
    )
    return (start, stop) if stop is None or start < stop else None


def _summarize_user_access(
    name: str,
    roles: Sequence[str],
    access_by_role: dict[str, _RolePrefixAccess],
    requested: _KeySpan,
) -> pb.Right:
    reads: list[_KeySpan] = []
    writes: list[_KeySpan] = []
    row = pb.Right(user=name)
    for role in roles:
        access = access_by_role.get(role)
        if access is not None and (access.reads or access.writes):
            row.roles.append(role)
            reads += access.reads
            writes += access.writes
    row.reads, row.writes = (
        _classify_coverage(reads, requested),
        _classify_coverage(writes, requested),
    )
    if row.reads == pb.Right.PART:
        row.read_ranges = len(set(reads))
        _list_ranges(reads, row.reads_below, row.reads_until)
    if row.writes == pb.Right.PART:
        row.write_ranges = len(set(writes))
        _list_ranges(writes, row.writes_below, row.writes_until)
    return row


def _classify_coverage(spans: Sequence[_KeySpan], requested: _KeySpan) -> pb.Right.Extent.ValueType:
    allowed = KeyRangeSet()
    for span in spans:
        allowed.add(*span)
    if spans and allowed.covers(*requested):
        return pb.Right.ALL
    return pb.Right.PART if spans else pb.Right.NOTHING


def _list_ranges(
    spans: Iterable[_KeySpan], starts: MutableSequence[bytes], ends: MutableSequence[bytes]
) -> None:
    """Append the key and the range end of the first spans, in the form used by requests."""
    ranges = {(start, OPEN_RANGE_END if end is None else end) for start, end in spans}
    for start, end in sorted(ranges)[:MAX_RANGES_PER_USER]:
        starts.append(start)
        ends.append(b"" if end == start + b"\0" else end)
