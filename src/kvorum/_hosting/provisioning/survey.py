"""Finds out which members of a cluster are running, and how much of the log each has. It uses
their peer ports, which respond even without a majority."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from kvorum._common.types import MemberID
from kvorum._hosting.provisioning.database_io import BucketBuffer
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._hosting.provisioning.wait_reasons import Presence
from kvorum._member.backend import DB_FILE_NAME, BackendError, DatabaseLockedError
from kvorum._member.bootstrap.force_new_cluster import drop_stale_entries
from kvorum._member.config import ServerConfig
from kvorum._member.config.tls_policies import build_peer_dial_tls_policy
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.repair.log_loss import ACKNOWLEDGEMENTS_PATH, parse_ack_report
from kvorum._member.server.repair.peer_client import PeerClient, fetch_cluster_view
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.reader import find_latest_snapshot, read_log
from kvorum._member.wal.segment_names import wal_exists
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.tls.config import TlsConfigError
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.pb import etcdserverpb as pb

_ATTEMPTS: Final = 2
"""A busy member may miss one timeout."""
_LOCK_TIMEOUT_SECONDS: Final = 1.0
_START_ATTEMPTS: Final = 30
"""A member that is starting has locked its database, but does not respond yet."""

MemberFinder = Callable[[list[ClusterMember]], list[ClusterMember]]
"""Corrects and completes a list of members."""


class LogEnd(NamedTuple):
    """The IDs in a member's log, and the term and the index of its last entry."""

    cluster: int
    member: int
    last_entry: tuple[int, int]


class SurveyedMember(NamedTuple):
    member: ClusterMember
    cluster: int = 0
    """The ID of the cluster that responds at the member's URL; 0 if nothing does."""
    last_entry: tuple[int, int] | None = None
    """None if it is unknown, as with etcd."""
    has_quorum: bool = False

    @property
    def name(self) -> str:
        return self.member.name or f"{self.member.id:x}"


class Survey(NamedTuple):
    """The cluster, as the member on this machine knows it."""

    log: LogEnd
    members: list[SurveyedMember]

    @property
    def others(self) -> list[SurveyedMember]:
        return [other for other in self.members if other.member.id != self.log.member]

    def get_presence(self, one: SurveyedMember) -> Presence:
        if one.cluster == self.log.cluster or one.member.id == self.log.member:
            return Presence.RUNNING
        return Presence.OTHER_CLUSTER if one.cluster else Presence.DOWN


def read_log_end(config: ServerConfig) -> LogEnd:
    """Read the log of a member, which may be running. Raises WALError and OSError."""
    snapshot = find_latest_snapshot(Path(config.wal_path))
    log = read_log(Path(config.wal_path), snapshot)
    metadata, entries = (
        pb.Metadata.FromString(log.metadata),
        drop_stale_entries(log.entries, snapshot),
    )
    last = entries[-1] if entries else snapshot
    return LogEnd(metadata.ClusterID, metadata.NodeID, (last.term, last.index))


def survey_cluster(config: ServerConfig, find_members: MemberFinder = list) -> Survey:
    """Query all members that the one with these settings knows, and those that ``find_members``
    adds. Raises SetupError if that member's files cannot be used."""
    if not wal_exists(Path(config.wal_path)):
        raise SetupError(f"there is no member's log in {config.data_dir}")
    try:
        return asyncio.run(_survey(config, read_log_end(config), find_members))
    except (BackendError, OSError, TlsConfigError, WALError) as error:
        raise SetupError(f"this member's files cannot be used: {error}") from None


async def _survey(config: ServerConfig, log: LogEnd, find_members: MemberFinder) -> Survey:
    policy = build_peer_dial_tls_policy(config)
    http = HttpClient(Dialer(policy and TlsCredentials(policy)))
    try:
        members = find_members(await _list_members(config, log, http))
        peers = PeerClient(http, log.cluster)
        return Survey(log, await asyncio.gather(*(_query(peers, member) for member in members)))
    finally:
        await http.close()


async def _list_members(config: ServerConfig, log: LogEnd, http: HttpClient) -> list[ClusterMember]:
    url, attempts = str(config.initial_advertise_peer_urls[0]), _START_ATTEMPTS
    await http.wait_for_dns([url])
    while (view := await fetch_cluster_view(http, url)) is None or view.cluster_id != log.cluster:
        try:
            return _read_members(config, log)
        except DatabaseLockedError:
            if not (attempts := attempts - 1):
                raise
    return view.members


def _read_members(config: ServerConfig, log: LogEnd) -> list[ClusterMember]:
    path = Path(config.snap_dir, DB_FILE_NAME)
    with open_database_readonly(path, _LOCK_TIMEOUT_SECONDS) as source:
        cluster = RaftCluster(log.cluster, MemberID(log.member), BucketBuffer(source))
        cluster.restore()
    return cluster.sorted_members()


async def _query(peers: PeerClient, member: ClusterMember) -> SurveyedMember:
    await peers.http.wait_for_dns(member.peer_urls)
    for url in member.peer_urls * _ATTEMPTS:
        if (view := await fetch_cluster_view(peers.http, url)) is not None:
            break
    else:
        return SurveyedMember(member)
    if view.cluster_id != peers.cluster_id:
        return SurveyedMember(member, view.cluster_id)
    report = parse_ack_report(await peers.request([url], f"{ACKNOWLEDGEMENTS_PATH}0"))
    if report and member.id > 0 and report.member != member.id:
        return SurveyedMember(member)  # another member has taken over its address
    last_entry = report and (report.last_term, report.last_index)
    return SurveyedMember(member, view.cluster_id, last_entry, await peers.is_up_to_date([url]))
