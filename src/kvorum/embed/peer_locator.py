"""Lets the process of `kvorum.embed.join` tell its member where other members have moved. Changing
the member list would need the quorum that the move has ended."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.common.types import MemberID
    from kvorum.member.membership import ClusterMember
    from kvorum.member.server.server import Server

_INTERVAL_SECONDS: Final = 0.5

locate: Callable[[int, Sequence[ClusterMember]], Mapping[MemberID, str]] | None = None
"""Receives the cluster's ID and members, and returns the peer URLs that differ from theirs. It runs
in the member's event loop, so it must not block. Only a process with one member may set it."""


def start(server: Server) -> None:
    """Follow the results of `locate`, if it is set, until the server stops."""
    if (find_moved := locate) is None:
        return

    def update() -> None:
        cluster = server.state.cluster
        server.peers.list.override_urls(find_moved(cluster.id, cluster.sorted_members()))

    update()
    server.tasks.call_every(_INTERVAL_SECONDS, update)
