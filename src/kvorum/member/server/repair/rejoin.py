"""Replaces a member that has lost its log with a new one at the same URLs.

The old member may have forgotten a vote or an entry, and catching up does not undo that. So it asks
another member to replace it, which takes two entries: one removes it, and one adds a member with a
new ID and the same role. The first entry contains the second (`RaftCluster.pending`), so every
member knows what is left to do, also after a restart.

A voter is added as a voter right away. Until it has started, it counts like the stopped member that
it replaces, so the cluster is never worse off than without the repair.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.common.config import ServerConfig
from kvorum.common.directories import durable_rename, fsync_directory
from kvorum.common.errors import EtcdError
from kvorum.common.h2.server.http import HttpRequest, HttpResponse, text_response
from kvorum.common.jsontext import parse_json, texts
from kvorum.common.log import get_logger
from kvorum.common.types import MemberID
from kvorum.member.backend import FILE_NAME
from kvorum.member.membership import ClusterMember, changes, member_id
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.cluster.members import MemberChanges, checked_urls, members_from_json
from kvorum.member.server.cluster.to_leader import TryAgain
from kvorum.member.server.consensus.awaited import RequestFailed, until_fresh
from kvorum.member.server.consensus.reads import LinearizableReads
from kvorum.member.server.repair.manifest import Manifest
from kvorum.member.server.repair.peer_requests import NOT_KVORUM, TIMEOUT_SECONDS, PeerClient
from kvorum.member.server.repair.startup_check import QUARANTINE_SUFFIX, REJOIN_REQUEST
from kvorum.member.wal.encoder import SEGMENT_SIZE
from kvorum.member.wal.files import PRIVATE_DIRECTORY
from kvorum.member.wal.names import FORMER_LOG_PREFIX, exists

PATH: Final = "/kvorum/rejoin"
REQUEST_TIMEOUT_SECONDS: Final = 15.0
"""How long to wait for another member, which has to change the cluster twice."""
FINISH_INTERVAL_SECONDS: Final = 1.0

lg = get_logger()


class CannotReplace(Exception):
    """Raised when a member cannot be replaced now. Nothing has changed."""


# The other members


@dataclass(eq=False, repr=False)
class MemberReplacer:
    """Handles the requests of members that have lost their logs."""

    members: MemberChanges
    reads: LinearizableReads

    async def handle(self, request: HttpRequest) -> HttpResponse:
        """Replace the member with the ID and the peer URLs in the request."""
        try:
            fields = parse_json(request.body)
            former, urls = MemberID(int(fields["id"])), texts(fields["peer_urls"])
        except (ValueError, TypeError, KeyError, OverflowError):
            return text_response(400, "not a member")
        try:
            await until_fresh(self.reads)
            successor = self._plan(former, urls)
            lg.warn("replacing a member that has lost its log", member_id=f"{former:x}")
            await self.members.configure(changes.removing(former, successor))
            await self._add_pending()
        except (CannotReplace, EtcdError, RequestFailed) as error:
            return text_response(503, str(error))
        return text_response(200, "")

    def _plan(self, former: MemberID, urls: Sequence[str]) -> ClusterMember:
        """Check everything that both steps need, and return the new member. The removal frees its
        URLs and its place among the learners. Raises CannotReplace, errors.MemberBadURLs."""
        cluster, transport = self.members.cluster, self.members.raft.transport
        known = cluster.members.get(former)
        if known is None or sorted(known.peer_urls) != sorted(urls):
            raise CannotReplace("the cluster has no member with this ID and these peer URLs")
        if former == cluster.local or transport.active_since(former) is not None:
            raise CannotReplace("the member is running")
        if cluster.pending is not None:
            raise CannotReplace("another member is being replaced")
        if not all(map(self.members.is_steady, {*cluster.voters()} - {former})):
            raise CannotReplace("another voter is not running, or has just started")
        seconds = int(self.members.wall_clock())
        while (id := member_id(urls, "", unix_seconds=seconds)) in (former, *cluster.removed):
            seconds += 1
        return ClusterMember(id, checked_urls(urls), is_learner=known.is_learner)

    async def finish_replacements(self) -> None:
        """Add the pending member whenever there is one, until canceled."""
        while True:
            await asyncio.sleep(FINISH_INTERVAL_SECONDS)
            if self.members.cluster.pending is not None:
                # If several members do this at once, all but the first entry are refused.
                with suppress(EtcdError, RequestFailed):
                    await until_fresh(self.reads)
                    await self._add_pending()

    async def _add_pending(self) -> None:
        if (pending := self.members.cluster.pending) is not None:
            checked_urls(pending.peer_urls)
            await self.members.configure(changes.adding(pending))


# The member itself


class ClusterView(NamedTuple):
    """The member list of the running member at ``url``. ``own`` is the member with this one's peer
    URLs, if there is one."""

    url: str
    cluster_id: int
    members: list[ClusterMember]
    own: ClusterMember | None

    def has_successor(self, former: int) -> bool:
        """Whether a new member is waiting to be started in this one's place."""
        return self.own is not None and not self.own.name and self.own.id != former


async def view_cluster(config: ServerConfig, http: HttpClient, url: str) -> ClusterView | None:
    """Return the member list at ``url``, or None if there is no response."""
    try:
        reply = await http.request("GET", url, "/members", timeout=TIMEOUT_SECONDS)
        members, cluster_id = members_from_json(reply.body), reply.headers[CLUSTER_ID.lower()]
        own_urls = sorted(map(str, config.initial_advertise_peer_urls))
        own = next((one for one in members if sorted(one.peer_urls) == own_urls), None)
        return ClusterView(url, int(cluster_id, 16), members, own)
    except (OSError, ValueError, KeyError, TryAgain):
        return None


async def request_replacement(http: HttpClient, view: ClusterView) -> bool:
    """Ask the member behind ``view`` to replace this one. Return false if it runs etcd, and never
    will. Raises CannotReplace."""
    assert view.own is not None
    body = {"id": view.own.id, "peer_urls": view.own.peer_urls}
    peers = PeerClient(http, view.cluster_id)
    reply = await peers.request([view.url], PATH, body, timeout=REQUEST_TIMEOUT_SECONDS)
    if reply is None:
        raise CannotReplace(f"{view.url} did not respond")
    if reply.status not in (200, NOT_KVORUM):
        raise CannotReplace(reply.body[:200].decode(errors="replace").strip())
    return reply.status == 200


def check_disk(config: ServerConfig) -> None:
    """Raise CannotReplace unless the old files can be set aside, and new ones fit next to them."""
    database = Path(config.snap_dir) / FILE_NAME
    log_size = 2 * SEGMENT_SIZE  # the log allocates two segments in advance
    sizes = {config.data_dir: log_size + (database.stat().st_size if database.exists() else 0)}
    if config.wal_dir and Path(config.wal_dir).is_dir():
        sizes[config.wal_dir] = log_size
    for directory, needed in sizes.items():
        disk = os.statvfs(directory)
        if disk.f_bavail * disk.f_frsize < needed:
            raise CannotReplace(f"{directory} needs {needed >> 20} MiB of free space")
    if not os.access(config.data_dir, os.W_OK) or os.path.ismount(config.member_dir):
        raise CannotReplace(f"{config.member_dir} cannot be renamed")


def prepare_to_join(config: ServerConfig, view: ClusterView) -> ServerConfig:
    """Set the old files aside, and return the settings for joining as ``view.own``. This blocks.
    The start deletes `REJOIN_REQUEST` once the new member has a log."""
    import shutil  # rarely needed

    request = Path(config.data_dir) / REJOIN_REQUEST
    assert view.own is not None
    is_new = Manifest(Path(config.member_dir)).facts.member_id in (0, view.own.id)
    is_repeated = request.exists() and is_new
    # An operator's file may belong to another user, so it is replaced instead of changed.
    temporary = request.with_suffix(".tmp")
    others = [url for member in view.members if member != view.own for url in member.peer_urls]
    temporary.write_bytes(" ".join(others).encode())
    durable_rename(temporary, request)
    if config.wal_dir:
        _set_segments_aside(Path(config.wal_dir), f"{view.own.id:x}")
    directory = Path(config.member_dir)
    quarantine = directory.with_name(directory.name + QUARANTINE_SUFFIX)
    # The files of an interrupted attempt must not replace the original ones.
    if is_repeated and quarantine.exists():
        quarantine = quarantine.with_name(f"{quarantine.name}-again")
    if directory.exists():
        shutil.rmtree(quarantine, ignore_errors=True)
        directory.replace(quarantine)
        fsync_directory(directory.parent)
        lg.warn("set aside files of the former member", path=str(quarantine))
    names = [
        f"{config.name if member == view.own else f'{member.id:x}'}={url}"
        for member in view.members
        for url in member.peer_urls
    ]
    return replace(
        config,
        initial_cluster=",".join(names),
        initial_cluster_state="existing",
        discovery_endpoints=(),
    )


def _set_segments_aside(wal_dir: Path, suffix: str) -> None:
    """Move the log into a subdirectory, because a ``--wal-dir`` is often a mount point, which
    cannot be renamed."""
    if not exists(wal_dir):
        return
    quarantine = wal_dir / f"{FORMER_LOG_PREFIX}{suffix}"
    quarantine.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
    for segment in wal_dir.glob("*.wal"):
        segment.replace(quarantine / segment.name)
    fsync_directory(quarantine)
    fsync_directory(wal_dir)
    lg.warn("set aside the log of the former member", path=str(quarantine))
