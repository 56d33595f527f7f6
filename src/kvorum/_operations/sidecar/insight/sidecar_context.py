"""State shared by all parts of the sidecar: the member's configuration, its store, and the
connection to its server process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import ParamSpec, Protocol, TypeVar

from kvorum._common.types import MemberID, Revision
from kvorum._member.backend import ReadView
from kvorum._member.config import ServerConfig
from kvorum._member.ipc import to_server
from kvorum._member.ipc.connection import RemoteFunction
from kvorum._member.ipc.sidecar_messages import ServerActivityReport, ServerStatus
from kvorum._member.membership import ClusterMember
from kvorum._member.mvcc.store_reader import StoreReader

P = ParamSpec("P")
T = TypeVar("T")


class ServerProcessClient(Protocol):
    """The server process: see `kvorum._member.ipc.to_server`."""

    async def request(
        self, function: RemoteFunction[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call one of its functions, and return the result. Raises EtcdError."""

    def notify(
        self, function: RemoteFunction[P, None], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Call one of its functions without waiting for the result."""


class StoreProvider(Protocol):
    """Access to the member's store. Between two calls of `refresh`, ``store`` does not change, and
    it can only be read for `IDLE_RELEASE_SECONDS`."""

    @property
    def store(self) -> StoreReader: ...

    async def refresh(self) -> StoreReader:
        """Return the store with everything that was written before this call. Raises EtcdError."""

    @property
    def committed_revision(self) -> Revision:
        """The revision of the last `refresh`. Views have everything up to it."""

    async def get_recent_store(self) -> StoreReader:
        """Return the store as it was at most a second ago. It can only be read until the caller's
        next ``await``. Raises EtcdError."""

    def release_if_unused(self) -> None:
        """Let the server reuse the pages of ``store``, unless `refresh` was called recently."""

    def get_used_bytes(self) -> int:
        """Return the bytes that the database uses."""

    def open_view(self) -> ReadView:
        """Return a view of what is committed, for another thread."""


class SidecarContext:
    """State shared by all parts of the sidecar. ``started_at`` is the Unix time at which the server
    started. ``unix_time`` returns seconds since 1970."""

    def __init__(
        self,
        config: ServerConfig,
        identity: tuple[int, int, float],
        *,
        server: ServerProcessClient,
        files: StoreProvider,
        unix_time: Callable[[], float],
    ) -> None:
        member_id, self.cluster_id, self.started_at = identity
        self.member_id = MemberID(member_id)
        self.config = config
        self.server = server
        self.files = files
        self.unix_time = unix_time
        self.loop = asyncio.get_running_loop()
        self.members: list[ClusterMember] = []

    def observe(self, report: ServerActivityReport) -> None:
        if report.members is not None:
            self.members = report.members

    def list_peers(self) -> list[ClusterMember]:
        """Return all other members."""
        return [member for member in self.members if member.id != self.member_id]

    def get_member(self, member_id: MemberID) -> ClusterMember:
        """Return a member. One that has just joined may be missing from its own list."""
        return next(
            (member for member in self.members if member.id == member_id),
            ClusterMember(member_id, ()),
        )

    async def fetch_status(self) -> ServerStatus:
        """Return the server's state at this moment."""
        return ServerStatus(*await self.server.request(to_server.STATUS))
