"""Implements the method Rights: who can access the keys under a prefix, and through which roles."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from kvorum.common.keyranges import KeyRanges, below
from kvorum.common.pb import authpb
from kvorum.common.pb import insightpb as pb
from kvorum.common.reserved import TOKEN_USERS, is_own_key
from kvorum.member.auth import ROOT
from kvorum.member.auth.rights import OPEN_END
from kvorum.member.backend import Bucket
from kvorum.member.backend.reading import BackendReader
from kvorum.sidecar.insight.audience import Audience
from kvorum.sidecar.insight.questions import Gathered, Question, Stepwise, in_turns

MAX_BEGINNINGS: Final = 100
"""Maximum number of ranges to list for one user."""

_Span = tuple[bytes, bytes | None]
"""A range from one key up to another, which is not included. None is the end of all keys."""
_READS: Final = (authpb.Permission.READ, authpb.Permission.READWRITE)
_WRITES: Final = (authpb.Permission.WRITE, authpb.Permission.READWRITE)


class _Reach(NamedTuple):
    """What a role allows under the prefix."""

    reads: list[_Span]
    writes: list[_Span]


class RightsQuestion(Question):
    """Who can read and write under a prefix. Users who can do neither are not listed, nor are
    those of join tokens, unless somebody has given them other rights."""

    method = "Rights"
    request = pb.RightsRequest
    audience = Audience.READERS

    async def here(self, request: pb.RightsRequest) -> pb.RightsResponse:
        store = await self.known.files.refresh()
        return await in_turns(_rights(store.reader, request.prefix))

    async def answer(self, request: pb.RightsRequest) -> pb.RightsResponse:
        found = await self.here(request)
        seen: pb.RightsResponse = await self.insight.ask(SeenQuestion.method, request)
        times = {one.user: one.last_seen for one in seen.rights}
        for right in found.rights:
            if right.user in times:
                right.last_seen = times[right.user]
        return found


class SeenQuestion(Gathered):
    """When users last sent a request. Each member only knows its own callers since it was started.
    Clients see this in the response of Rights."""

    method = "Seen"
    request = pb.RightsRequest

    async def here(self, request: pb.RightsRequest) -> pb.RightsResponse:
        now, silences = self.known.unix_time(), await self.known.server.ask("silences")
        return _seen((user, round((now - silence) * 1000)) for user, silence in silences.items())

    def joined(self, request: Any, answers: Sequence[pb.RightsResponse]) -> pb.RightsResponse:
        # The latest time of each user comes last.
        return _seen(sorted((one.user, one.last_seen) for each in answers for one in each.rights))


def _seen(times: Iterable[tuple[str, int]]) -> pb.RightsResponse:
    rights = [pb.Right(user=user, last_seen=time) for user, time in dict(times).items()]
    return pb.RightsResponse(rights=rights)


def _rights(backend: BackendReader, prefix: bytes) -> Stepwise[pb.RightsResponse]:
    key, end = below(prefix)
    asked = (key, None if end == OPEN_END else end)
    reaches: dict[str, _Reach] = {ROOT: _Reach([asked], [asked])}
    # The store can change during a pause.
    roles, users = (
        backend.range(name, b"", None) for name in (Bucket.AUTH_ROLES, Bucket.AUTH_USERS)
    )
    of_tokens = set()
    for name, role in roles:
        # The role root allows everything, regardless of its permissions.
        permissions = authpb.Role.FromString(role).keyPermission
        reaches.setdefault(name.decode(errors="replace"), _reach(permissions, asked))
        if _is_tokens(name) and all(is_own_key(one.key, one.range_end) for one in permissions):
            of_tokens.add(name.decode(errors="replace"))
        yield
    found, count = [], len(users)
    for name, user in users:
        granted = authpb.User.FromString(user).roles
        right = _right(name.decode(errors="replace"), granted, reaches, asked)
        if _is_tokens(name) and of_tokens.issuperset(granted):
            count -= 1
        elif right.roles:
            found.append(right)
        yield
    found.sort(key=lambda right: (-right.writes, -right.reads, right.user))
    return pb.RightsResponse(rights=found, users=count)


def _is_tokens(name: bytes) -> bool:
    return name.startswith(TOKEN_USERS.encode())


def _reach(permissions: Iterable[authpb.Permission], asked: _Span) -> _Reach:
    reach = _Reach([], [])
    for permission in permissions:
        span = _common(permission, asked)
        if span is not None:
            if permission.permType in _READS:
                reach.reads.append(span)
            if permission.permType in _WRITES:
                reach.writes.append(span)
    return reach


def _common(permission: authpb.Permission, asked: _Span) -> _Span | None:
    """Return the part of a span that a permission covers, or None if there is none."""
    start, end = permission.key, permission.range_end
    if not start:
        return None  # old versions of etcd accept this permission, but it allows nothing
    ends = [None if end == OPEN_END else end or start + b"\0", asked[1]]
    start, stop = max(start, asked[0]), min((end for end in ends if end is not None), default=None)
    return (start, stop) if stop is None or start < stop else None


def _right(name: str, roles: Sequence[str], reaches: dict[str, _Reach], asked: _Span) -> pb.Right:
    reads: list[_Span] = []
    writes: list[_Span] = []
    right = pb.Right(user=name)
    for role in roles:
        reach = reaches.get(role)
        if reach is not None and (reach.reads or reach.writes):
            right.roles.append(role)
            reads += reach.reads
            writes += reach.writes
    right.reads, right.writes = _extent(reads, asked), _extent(writes, asked)
    if right.reads == pb.Right.PART:
        right.reads_below.extend(_beginnings(reads))
    if right.writes == pb.Right.PART:
        right.writes_below.extend(_beginnings(writes))
    return right


def _extent(spans: Sequence[_Span], asked: _Span) -> pb.Right.Extent.ValueType:
    allowed = KeyRanges()
    for span in spans:
        allowed.add(*span)
    if spans and allowed.covers(*asked):
        return pb.Right.ALL
    return pb.Right.PART if spans else pb.Right.NOTHING


def _beginnings(spans: Iterable[_Span]) -> list[bytes]:
    return sorted({start for start, _ in spans})[:MAX_BEGINNINGS]
