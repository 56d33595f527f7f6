"""The transport for a member that has no connections, because it is still starting or is the only
member."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvorum._common.types import MemberID
from kvorum._member.raft.types import Message


class NullTransport:
    """A `Transport` that drops every message and never receives one."""

    def send(self, messages: Sequence[Message]) -> None: ...

    def add_peer(self, member: MemberID, urls: Iterable[str]) -> None: ...

    def update_peer(self, member: MemberID, urls: Iterable[str]) -> None: ...

    def remove_peer(self, member: MemberID) -> None: ...

    def active_since(self, member: MemberID) -> float | None:
        return None

    def was_heard_within(self, member: MemberID, seconds: float) -> bool:
        return False

    def runs_etcd(self, member: MemberID) -> bool:
        return False

    def runs_kvorum(self, member: MemberID) -> bool:
        return False

    async def close(self) -> None: ...
