"""Lets the process of `kvorum.embed.join` tell its member where other members have moved. Changing
the member list would need the quorum that the move has ended."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

if TYPE_CHECKING:
    from kvorum._common.types import MemberID
    from kvorum._member.membership import ClusterMember
    from kvorum._member.server.server import Server

_INTERVAL_SECONDS: Final = 0.5

Locate: TypeAlias = "Callable[[int, Sequence[ClusterMember]], Mapping[MemberID, str]]"
"""Receives the cluster's ID and members, and returns the peer URLs that differ from theirs. It runs
in the member's event loop, so it must not block."""


def start(server: Server, locate: Locate) -> None:
    """Follow the results of ``locate`` until the server stops."""

    def update() -> None:
        cluster = server.state.cluster
        server.peers.list.override_urls(locate(cluster.id, cluster.sorted_members()))

    update()
    server.tasks.call_every(_INTERVAL_SECONDS, update)
