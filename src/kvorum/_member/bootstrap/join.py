"""Joins a running cluster (``--initial-cluster-state=existing``).

The operator has already added this member to the cluster by its peer URLs. So the member requests
the cluster's member list, and finds its own id by these URLs. Everything else arrives through the
log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.types import MemberID
from kvorum._member.bootstrap.initial_cluster import InitialCluster, validate_initial_cluster
from kvorum._member.bootstrap.peer_queries import (
    ClusterUnreachableError,
    PeerQueryClient,
    RunningClusterInfo,
)
from kvorum._member.bootstrap.url_match import (
    UrlListComparator,
    format_quoted_list,
    urls_equal_without_dns,
)
from kvorum._member.config import ServerConfig
from kvorum._member.membership import ClusterMember
from kvorum._member.membership.cluster_version import (
    MAX_SUPPORTED_VERSION,
    MIN_SUPPORTED_VERSION,
    Version,
    parse_version,
)
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.bootstrap_result import BootstrapMembership
from kvorum._member.server.errors import (
    TOO_MANY_LEARNERS_TEXT,
    BadInitialClusterError,
    ClusterJoinError,
    LogLossError,
)

MEMBERS_TIMEOUT_SECONDS: Final = 10.0
"""Timeout in seconds for each request for the member list."""

lg = get_logger()


async def join_existing_cluster(
    config: ServerConfig, initial: InitialCluster, http: HttpClient, matcher: UrlListComparator
) -> BootstrapMembership:
    """Return the ids of this member in the running cluster, and the other members.

    Raises:
        BadInitialClusterError: the flags contradict each other.
        ClusterJoinError: no member responds, the members do not match the configured ones, the
            cluster version is not supported, or there are more learners than ``--max-learners``.
        LogLossError: the member has run before, and has lost its log.
    """
    validate_initial_cluster(initial)
    # A discovery service is for members that start together, but this cluster already exists.
    if config.discovery_endpoints:
        raise BadInitialClusterError(
            "discovery URL should not be set when joining existing initial cluster"
        )
    await http.wait_for_dns(initial.remote_peer_urls())
    running, local = await _fetch_cluster_and_local_id(initial, http, matcher)
    _check_never_started(member for member in running.members if member.id == local)
    # The operator has added this member before starting it, so it is on the list.
    others = [member for member in running.members if member.id != local]
    queries = PeerQueryClient(http, config.request_timeout)
    downgrading = _others_have_quorum(running, others) and await queries.is_downgrading(others)
    if not await _is_cluster_version_compatible(
        others, queries, *_allowed_version_range(downgrading)
    ):
        raise ClusterJoinError("incompatible with current running cluster")
    # Otherwise, this member would refuse the entry that added the last learner, and its member list
    # would differ from that of the others.
    if sum(member.is_learner for member in running.members) > config.max_learners:
        raise ClusterJoinError(TOO_MANY_LEARNERS_TEXT)
    return BootstrapMembership(local, running.id, remotes=others)


def _check_never_started(local_records: Iterable[ClusterMember]) -> None:
    """Raise LogLossError if the cluster's records of this member show that it may have voted.
    Members publish their client URLs once they have started."""
    for member in local_records:
        if member.client_urls:
            raise LogLossError(
                f"member {member.id:x} has run before, but its data directory is empty"
            )


async def _fetch_cluster_and_local_id(
    initial: InitialCluster, http: HttpClient, matcher: UrlListComparator
) -> tuple[RunningClusterInfo, MemberID]:
    """Return the running cluster, as described by the first member that knows this one, and this
    member's id.

    A member that lags behind does not know this one yet. It may even never learn about it: if its
    leader needs this member's vote for a quorum, no entry is committed until this member runs. So
    the next member is queried, whereas etcd gives up after the first response. If no member knows
    this one, the first error is raised.
    """
    first_error: ClusterJoinError | None = None
    local_urls = [str(url) for url in initial.members[initial.name]]
    seen_members: list[ClusterMember] = []
    # The iterator is shared, so each attempt continues with the URLs that have not been queried
    # yet.
    urls = iter(initial.remote_peer_urls())
    while True:
        try:
            running = await PeerQueryClient(http, MEMBERS_TIMEOUT_SECONDS).fetch_cluster(urls)
        except ClusterUnreachableError as error:
            # The flags of a member that has lost its data may contain an outdated member list.
            _check_never_started(
                member
                for member in seen_members
                if urls_equal_without_dns(member.peer_urls, local_urls)
            )
            unreachable_error = ClusterJoinError(
                f"cannot fetch cluster info from peer urls: {error}"
            )
            raise first_error or unreachable_error from None
        try:
            return running, await _find_local_member_id(initial, running, matcher)
        except ClusterJoinError as error:
            first_error = first_error or error
            seen_members += running.members


async def _find_local_member_id(
    initial: InitialCluster, running: RunningClusterInfo, matcher: UrlListComparator
) -> MemberID:
    """Return this member's id. Each running member must match a configured one by its peer URLs,
    and vice versa. Raises ClusterJoinError."""
    error_prefix = f"error validating peerURLs {_format_cluster(running)}"
    if len(running.members) != len(initial.members):
        raise ClusterJoinError(f"{error_prefix}: member count is unequal")
    # The names may differ from those in the running cluster. Only the URLs matter.
    unmatched = {name: [str(url) for url in urls] for name, urls in initial.members.items()}
    local = None
    for member in running.members:
        name, mismatch = await _find_configured_name(member, unmatched, matcher)
        if not name:
            raise ClusterJoinError(
                f"{error_prefix}: PeerURLs: no match found for existing member ({member.id:x},"
                f" [{' '.join(member.peer_urls)}]), last resolver error ({mismatch})"
            )
        # Two running members cannot match the same entry in the configuration.
        del unmatched[name]
        if name == initial.name:
            local = member.id
    assert local is not None, (initial.name, running)
    return local


async def _find_configured_name(
    member: ClusterMember, urls_by_name: dict[str, list[str]], matcher: UrlListComparator
) -> tuple[str, str]:
    """Return the configured name of a running member, and an empty string. If there is none, return
    an empty string and the reason why the last name in ``urls_by_name`` does not match."""
    for name, urls in urls_by_name.items():  # first compare only the text, which needs no DNS
        if urls_equal_without_dns(member.peer_urls, urls):
            return name, ""
    mismatch = ""
    for name, urls in urls_by_name.items():
        mismatch = await matcher.describe_mismatch(member.peer_urls, urls)
        if not mismatch:
            return name, ""
    return "", mismatch


async def _is_cluster_version_compatible(
    others: list[ClusterMember],
    queries: PeerQueryClient,
    min_version: Version,
    max_version: Version,
) -> bool:
    """Whether the cluster version that the others report is between these two. Some of them may be
    down, but at least one must respond."""
    # All are queried at the same time, because each one that is down would cost a whole timeout.
    versions = await asyncio.gather(*map(queries.fetch_cluster_version, others))
    is_compatible = False
    for member, text in zip(others, versions, strict=True):
        version = parse_version(text) if text is not None else None
        if version is None:
            continue
        if not min_version <= version <= max_version:
            lg.warn(
                "cluster version of remote member is not compatible;"
                f" too {'low' if version < min_version else 'high'}",
                remote_member_id=f"{member.id:x}",
                remote_member_cluster_version=text,
                minimum_cluster_version_supported=str(min_version),
                maximum_cluster_version_supported=str(max_version),
            )
            # One member that is too new is enough, because the cluster may already use features
            # that this member does not know.
            return False
        is_compatible = True
    return is_compatible


def _allowed_version_range(downgrading: bool) -> tuple[Version, Version]:
    """Return the lowest and the highest cluster version that this member may join.

    During a downgrade from 3.7 to 3.6, the cluster may still have version 3.7, while new members
    must run release 3.6. So during a downgrade, a member may join only a cluster that is one minor
    version above its own release.
    """
    if downgrading:
        next_minor = Version(MAX_SUPPORTED_VERSION.major, MAX_SUPPORTED_VERSION.minor + 1)
        return next_minor, next_minor
    return MIN_SUPPORTED_VERSION, MAX_SUPPORTED_VERSION


def _others_have_quorum(running: RunningClusterInfo, others: list[ClusterMember]) -> bool:
    """Whether the other members have a quorum without this one. If this member was added to a
    cluster of one, the existing member has no quorum. It is waiting for this member, and a request
    that needs a quorum would time out."""
    # This includes this member, which is already on the list.
    voters = sum(not member.is_learner for member in running.members)
    return sum(not member.is_learner for member in others) > voters // 2


def _format_cluster(running: RunningClusterInfo) -> str:
    members = " ".join(
        f"{m.id:x}={m.name or '(not started)'} {format_quoted_list(m.peer_urls)}"
        for m in running.members
    )
    return f"{{ClusterID:{running.id:x} Members:[{members}]}}"
