"""Notices running members that have this cluster's ID, but do not belong to it.

A restore with the usual flags keeps the cluster ID, so members from before it keep connecting. They
do no harm, and only cause a warning.

The same happens to the first member of a cluster if it starts without its directory. Its flags list
no peers, so it creates the cluster a second time, and only learns of the others when they connect.
One such witness stops it, until an operator has decided which data to keep. If the member may have
been restored or forced, it may be meant to replace the others, so only a quorum of them stops it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from kvorum._common import errors
from kvorum._common.log import get_logger
from kvorum._common.types import MemberID
from kvorum._member.config import ServerConfig
from kvorum._member.membership import RaftCluster
from kvorum._member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.errors import BadDataDirectoryError
from kvorum._member.server.repair.cluster_lineage import LineageTracker
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.peer_client import ClusterView, PeerClient, fetch_cluster_view

CHECK_INTERVAL_SECONDS: Final = 0.25
"""The pause after checking a sender. A former member connects several times a second."""
MAX_CHECKED_SENDERS: Final = 8
"""How many senders are checked at a time. Anybody who reaches the peer port can claim to be one."""
FORGET_AFTER_SECONDS: Final = 10.0
"""A former member that has not been seen for this long has probably been stopped."""

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class FormerMemberDetector:
    """``clock`` returns monotonic time, in seconds."""

    config: ServerConfig
    cluster: RaftCluster
    manifest: DataDirManifest
    lineage: LineageTracker
    peers: PeerClient
    reads: LinearizableReadQueue
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._checking: set[MemberID] = set()
        self._last_seen: dict[str, float] = {}

    def get_urls(self) -> list[str]:
        """Return the peer URLs of the former members that were seen recently."""
        oldest = self.clock() - FORGET_AFTER_SECONDS
        self._last_seen = {url: seen for url, seen in self._last_seen.items() if seen > oldest}
        return sorted(self._last_seen)

    def record(self, url: str) -> None:
        """Record that a former member is running at this URL."""
        if url not in self.get_urls():
            lg.warn(
                "a member with this cluster's ID is running, but has other data. If it is left over"
                " from before a restore, stop it",
                address=url,
            )
        self._last_seen[url] = self.clock()

    def begin_check(self, sender: MemberID) -> bool:
        """Return whether to call `check_sender` now."""
        if sender in self._checking or len(self._checking) >= MAX_CHECKED_SENDERS:
            return False
        self._checking.add(sender)
        return True

    async def check_sender(self, sender: MemberID, url: str) -> None:
        """Check a sender that is not in the member list. Raises BadDataDirectoryError if this
        member has forgotten its cluster."""
        with suppress(errors.EtcdError, RequestFailedError):
            view = await self._fetch_view(url)
            is_refuted = view is not None and self._is_alone() and await self._is_refuted_by(view)
            await wait_for_read_index(self.reads)  # the sender may just have been added
            if view is not None and not self._knows(sender):
                if is_refuted and self._is_alone():
                    with suppress(OSError):  # the member must stop in any case
                        self.manifest.update(former_peer=url)
                    raise self._make_error(view)
                self.record(url)
        await asyncio.sleep(CHECK_INTERVAL_SECONDS)
        self._checking.remove(sender)

    async def check_before_start(self) -> None:
        """Repeat the error of `check_sender` until the member has other data, or is forced. That
        the witness is down by now does not bring the data back."""
        if url := self.manifest.data.former_peer:
            # Do not ask `_is_alone` again: the member list is outdated until the log is applied.
            view = await self._fetch_view(url) or ClusterView(url, self.cluster.id, [])
            knows_url = any(url in member.peer_urls for member in self.cluster.remote_members())
            if not (knows_url or self._is_restored() or self._knows_any(view)):
                raise self._make_error(view)
            self.manifest.update(former_peer="")

    def would_stop_for(self, member: MemberID) -> bool:
        """Whether this member stops if that one connects, even without a quorum."""
        return self._is_alone() and self._has_started_empty() and not self._knows(member)

    async def _fetch_view(self, url: str) -> ClusterView | None:
        await self.peers.http.wait_for_dns([url])
        view = await fetch_cluster_view(self.peers.http, url)
        return view if view is not None and view.cluster_id == self.cluster.id else None

    async def _is_refuted_by(self, view: ClusterView) -> bool:
        """Whether the members in ``view`` show that this one has forgotten them."""
        if self._is_restored() or self._knows_any(view):
            return False
        return self._has_started_empty() or await self.peers.is_up_to_date([view.url])

    def _has_started_empty(self) -> bool:
        """Whether it is certain that no operator has chosen this member's data. `_is_restored`
        misses a backup without keys, and a restore from before the migration from etcd."""
        data = self.manifest.data
        return data.log_is_complete and not (data.is_forced or self._is_restored())

    def _is_restored(self) -> bool:
        return self.lineage.get_history_id().first_revision > 1

    def _knows_any(self, view: ClusterView) -> bool:
        return any(self._knows(one.id) for one in view.members if one.id != self.cluster.local)

    def _knows(self, member: MemberID) -> bool:
        return member in self.cluster.members or member in self.cluster.removed

    def _is_alone(self) -> bool:
        return list(self.cluster.members) == [self.cluster.local]

    def _make_error(self, view: ClusterView) -> BadDataDirectoryError:
        """It is not a LogLossError, which would let a program replace the member: it may have
        acknowledged writes by now, and only an operator can discard them."""
        from kvorum._member.server.repair.startup.operator_advice import advise_forgotten_cluster

        return BadDataDirectoryError(
            f"this member knows no other members, but the one at {view.url} belongs to its cluster:"
            " the data directory was lost or rolled back."
            f" {advise_forgotten_cluster(self.config, view, self.cluster.local)}"
        )
