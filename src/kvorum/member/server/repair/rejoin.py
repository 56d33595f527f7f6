"""Replaces a member that has lost its log with a new one at the same URLs.

The old member may have forgotten a vote or an entry, and catching up does not undo that. So it asks
another member to replace it, which takes two entries: one removes it, and one adds a member with a
new ID and the same role. The first entry contains the second (`RaftCluster.pending_replacement`),
so every member knows what is left to do, also after a restart.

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

from kvorum.common.errors import EtcdError
from kvorum.common.fsync import durable_rename, fsync_directory
from kvorum.common.gocompat.json import parse_json, parse_string_list
from kvorum.common.log import get_logger
from kvorum.common.types import MemberID
from kvorum.config import ServerConfig
from kvorum.http2.server.http_messages import HttpRequest, HttpResponse, text_response
from kvorum.member.backend import DB_FILE_NAME
from kvorum.member.membership import ClusterMember, compute_member_id, conf_change_codec
from kvorum.member.peer.handshake import CLUSTER_ID_HEADER
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.cluster.leader_forward import RetryableForwardError
from kvorum.member.server.cluster.membership_changes import (
    MembershipManager,
    members_from_json,
    normalize_peer_urls,
)
from kvorum.member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum.member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum.member.server.repair.datadir_manifest import DataDirManifest
from kvorum.member.server.repair.peer_client import STATUS_NOT_KVORUM, TIMEOUT_SECONDS, PeerClient
from kvorum.member.server.repair.startup_check import QUARANTINE_SUFFIX, REJOIN_REQUEST_FILE
from kvorum.member.wal.encoder import SEGMENT_SIZE
from kvorum.member.wal.fileutil import PRIVATE_DIRECTORY_MODE
from kvorum.member.wal.segment_names import QUARANTINE_DIR_PREFIX, wal_exists

REJOIN_PATH: Final = "/kvorum/rejoin"
REQUEST_TIMEOUT_SECONDS: Final = 15.0
"""How long to wait for another member, which has to change the cluster twice."""
FINISH_INTERVAL_SECONDS: Final = 1.0

lg = get_logger()


class MemberReplacementError(Exception):
    """Raised when a member cannot be replaced now. Nothing has changed."""


# Handling a peer's replacement request


@dataclass(eq=False, repr=False)
class MemberReplacer:
    """Handles the requests of members that have lost their logs."""

    members: MembershipManager
    reads: LinearizableReadQueue

    async def handle_request(self, request: HttpRequest) -> HttpResponse:
        """Replace the member with the ID and the peer URLs in the request."""
        try:
            fields = parse_json(request.body)
            old_id, urls = MemberID(int(fields["id"])), parse_string_list(fields["peer_urls"])
        except (ValueError, TypeError, KeyError, OverflowError):
            return text_response(400, "not a member")
        try:
            await wait_for_read_index(self.reads)
            replacement = self._plan_replacement(old_id, urls)
            lg.warn("replacing a member that has lost its log", member_id=f"{old_id:x}")
            await self.members.propose_conf_change(
                conf_change_codec.make_remove_change(old_id, replacement)
            )
            await self._add_pending_member()
        except (MemberReplacementError, EtcdError, RequestFailedError) as error:
            return text_response(503, str(error))
        return text_response(200, "")

    def _plan_replacement(self, old_id: MemberID, urls: Sequence[str]) -> ClusterMember:
        """Check everything that both steps need, and return the new member. The removal frees its
        URLs and its learner slot. Raises MemberReplacementError, errors.MemberBadURLs."""
        cluster, transport = self.members.cluster, self.members.raft.transport
        old_member = cluster.members.get(old_id)
        if old_member is None or sorted(old_member.peer_urls) != sorted(urls):
            raise MemberReplacementError(
                "the cluster has no member with this ID and these peer URLs"
            )
        if old_id == cluster.local or transport.active_since(old_id) is not None:
            raise MemberReplacementError("the member is running")
        if cluster.pending_replacement is not None:
            raise MemberReplacementError("another member is being replaced")
        if not all(map(self.members.has_stable_connection, {*cluster.voters()} - {old_id})):
            raise MemberReplacementError("another voter is not running, or has just started")
        seconds = int(self.members.wall_clock())
        while (id := compute_member_id(urls, "", unix_seconds=seconds)) in (
            old_id,
            *cluster.removed,
        ):
            seconds += 1
        return ClusterMember(id, normalize_peer_urls(urls), is_learner=old_member.is_learner)

    async def finish_replacements(self) -> None:
        """Add the pending member whenever there is one, until canceled."""
        while True:
            await asyncio.sleep(FINISH_INTERVAL_SECONDS)
            if self.members.cluster.pending_replacement is not None:
                # If several members do this at once, all but the first entry are refused.
                with suppress(EtcdError, RequestFailedError):
                    await wait_for_read_index(self.reads)
                    await self._add_pending_member()

    async def _add_pending_member(self) -> None:
        if (pending := self.members.cluster.pending_replacement) is not None:
            normalize_peer_urls(pending.peer_urls)
            await self.members.propose_conf_change(conf_change_codec.make_add_change(pending))


# Requesting this member's replacement


class PeerReportedMembership(NamedTuple):
    """The member list of the running member at ``url``. ``local_member`` is the member with this
    one's peer URLs, if there is one."""

    url: str
    cluster_id: int
    members: list[ClusterMember]
    local_member: ClusterMember | None

    def has_pending_replacement(self, old_id: int) -> bool:
        """Whether a new member is waiting to be started in this one's place."""
        return (
            self.local_member is not None
            and not self.local_member.name
            and self.local_member.id != old_id
        )


async def fetch_cluster_view(
    config: ServerConfig, http: HttpClient, url: str
) -> PeerReportedMembership | None:
    """Return the member list at ``url``, or None if there is no response."""
    try:
        response = await http.request("GET", url, "/members", timeout=TIMEOUT_SECONDS)
        members, cluster_id = (
            members_from_json(response.body),
            response.headers[CLUSTER_ID_HEADER.lower()],
        )
        own_urls = sorted(map(str, config.initial_advertise_peer_urls))
        local_member = next(
            (member for member in members if sorted(member.peer_urls) == own_urls), None
        )
        return PeerReportedMembership(url, int(cluster_id, 16), members, local_member)
    except (OSError, ValueError, KeyError, RetryableForwardError):
        return None


async def request_member_replacement(http: HttpClient, view: PeerReportedMembership) -> bool:
    """Ask the member behind ``view`` to replace this one. Return false if it runs etcd, and never
    will. Raises MemberReplacementError."""
    assert view.local_member is not None
    body = {"id": view.local_member.id, "peer_urls": view.local_member.peer_urls}
    peers = PeerClient(http, view.cluster_id)
    response = await peers.request([view.url], REJOIN_PATH, body, timeout=REQUEST_TIMEOUT_SECONDS)
    if response is None:
        raise MemberReplacementError(f"{view.url} did not respond")
    if response.status not in (200, STATUS_NOT_KVORUM):
        raise MemberReplacementError(response.body[:200].decode(errors="replace").strip())
    return response.status == 200


def check_disk_for_rejoin(config: ServerConfig) -> None:
    """Raise MemberReplacementError unless the old files can be quarantined, and new ones fit next
    to them."""
    database = Path(config.snap_dir) / DB_FILE_NAME
    log_size = 2 * SEGMENT_SIZE  # the log allocates two segments in advance
    sizes = {config.data_dir: log_size + (database.stat().st_size if database.exists() else 0)}
    if config.wal_dir and Path(config.wal_dir).is_dir():
        sizes[config.wal_dir] = log_size
    for directory, needed in sizes.items():
        disk = os.statvfs(directory)
        if disk.f_bavail * disk.f_frsize < needed:
            raise MemberReplacementError(f"{directory} needs {needed >> 20} MiB of free space")
    if not os.access(config.data_dir, os.W_OK) or os.path.ismount(config.member_dir):
        raise MemberReplacementError(f"{config.member_dir} cannot be renamed")


def prepare_to_rejoin(config: ServerConfig, view: PeerReportedMembership) -> ServerConfig:
    """Quarantine the old files, and return the settings for joining as ``view.local_member``. This
    blocks. Startup deletes `REJOIN_REQUEST_FILE` once the new member has a log."""
    import shutil  # rarely needed

    request_file = Path(config.data_dir) / REJOIN_REQUEST_FILE
    assert view.local_member is not None
    is_new = DataDirManifest(Path(config.member_dir)).data.member_id in (0, view.local_member.id)
    is_repeated = request_file.exists() and is_new
    # An operator's file may belong to another user, so it is replaced instead of changed.
    temp_path = request_file.with_suffix(".tmp")
    peer_urls = [
        url for member in view.members if member != view.local_member for url in member.peer_urls
    ]
    temp_path.write_bytes(" ".join(peer_urls).encode())
    durable_rename(temp_path, request_file)
    if config.wal_dir:
        _quarantine_wal_segments(Path(config.wal_dir), f"{view.local_member.id:x}")
    directory = Path(config.member_dir)
    quarantine = directory.with_name(directory.name + QUARANTINE_SUFFIX)
    # The files of an interrupted attempt must not replace the original ones.
    if is_repeated and quarantine.exists():
        quarantine = quarantine.with_name(f"{quarantine.name}-again")
    if directory.exists():
        shutil.rmtree(quarantine, ignore_errors=True)
        directory.replace(quarantine)
        fsync_directory(directory.parent)
        lg.warn("quarantined files of the former member", path=str(quarantine))
    names = [
        f"{config.name if member == view.local_member else f'{member.id:x}'}={url}"
        for member in view.members
        for url in member.peer_urls
    ]
    return replace(
        config,
        initial_cluster=",".join(names),
        initial_cluster_state="existing",
        discovery_endpoints=(),
    )


def _quarantine_wal_segments(wal_dir: Path, suffix: str) -> None:
    """Move the log into a subdirectory, because a ``--wal-dir`` is often a mount point, which
    cannot be renamed."""
    if not wal_exists(wal_dir):
        return
    quarantine = wal_dir / f"{QUARANTINE_DIR_PREFIX}{suffix}"
    quarantine.mkdir(mode=PRIVATE_DIRECTORY_MODE, exist_ok=True)
    for segment in wal_dir.glob("*.wal"):
        segment.replace(quarantine / segment.name)
    fsync_directory(quarantine)
    fsync_directory(wal_dir)
    lg.warn("quarantined the log of the former member", path=str(quarantine))
