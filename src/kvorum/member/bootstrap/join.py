"""Joins a running cluster (``--initial-cluster-state=existing``).

The operator has already added this member to the cluster by its peer URLs. So the member requests
the cluster's member list, and finds its own id by these URLs. Everything else arrives through the
log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from kvorum.common.config import ServerConfig
from kvorum.common.log import get_logger
from kvorum.common.types import MemberID
from kvorum.member.bootstrap.initial import InitialCluster, require_sound
from kvorum.member.bootstrap.peer_queries import NoCluster, PeerQueries, RunningCluster
from kvorum.member.bootstrap.same_urls import UrlMatcher, quoted, same_text
from kvorum.member.membership import ClusterMember
from kvorum.member.membership.version import LOWEST, OWN, Version, parse_version
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.booted import BootstrappedCluster
from kvorum.member.server.errors import TOO_MANY_LEARNERS, BadInitialCluster, CannotJoin, LostLog
from kvorum.member.server.repair.startup_check import is_rejoining

MEMBERS_TIMEOUT: Final = 10.0
"""Timeout in seconds for each request for the member list."""

lg = get_logger()


async def join(
    config: ServerConfig, initial: InitialCluster, http: HttpClient, matcher: UrlMatcher
) -> BootstrappedCluster:
    """Return the ids of this member in the running cluster, and the other members.

    Raises:
        BadInitialCluster: the flags contradict each other.
        CannotJoin: no member responds, the members do not match the configured ones, the cluster
            version is not supported, or there are more learners than ``--max-learners``.
        LostLog: the member has had a log.
    """
    require_sound(initial)
    # A discovery service is for members that start together, but this cluster already exists.
    if config.discovery_endpoints:
        raise BadInitialCluster(
            "discovery URL should not be set when joining existing initial cluster"
        )
    running, local = await _ask_who_we_are(initial, http, matcher)
    _check_is_new(member for member in running.members if member.id == local)
    # The operator has added this member before starting it, so it is on the list.
    others = [member for member in running.members if member.id != local]
    queries = PeerQueries(http, config.request_timeout)
    # A downgrade keeps new members of this release out, but not one that is being repaired.
    is_new = not is_rejoining(config)
    downgrading = is_new and _has_quorum(running, others) and await queries.is_downgrading(others)
    if not await _is_compatible(others, queries, *_allowed(downgrading)):
        raise CannotJoin("incompatible with current running cluster")
    # Otherwise, this member would refuse the entry that added the last learner, and its member list
    # would differ from that of the others.
    if sum(member.is_learner for member in running.members) > config.max_learners:
        raise CannotJoin(TOO_MANY_LEARNERS)
    return BootstrappedCluster(local, running.id, remotes=others)


def _check_is_new(own: Iterable[ClusterMember]) -> None:
    """Raise LostLog if the cluster's records of this member show that it may have voted. Members
    publish their client URLs once they take part."""
    for member in own:
        if member.client_urls:
            raise LostLog(f"member {member.id:x} has run before, but its data directory is empty")


async def _ask_who_we_are(
    initial: InitialCluster, http: HttpClient, matcher: UrlMatcher
) -> tuple[RunningCluster, MemberID]:
    """Return the running cluster, as described by the first member that knows this one, and this
    member's id.

    A member that lags behind does not know this one yet. It may even never learn about it: if its
    leader needs this member's vote for a quorum, no entry is committed until this member runs. So
    the next member is queried, whereas etcd gives up after the first response. If no member knows
    this one, the first refusal is raised.
    """
    refused: CannotJoin | None = None
    own_urls = [str(url) for url in initial.members[initial.name]]
    listed: list[ClusterMember] = []
    # All rounds share one iterator, so each round continues with the URLs that have not been
    # queried yet.
    urls = iter(initial.others_urls())
    while True:
        try:
            running = await PeerQueries(http, MEMBERS_TIMEOUT).cluster(urls)
        except NoCluster as error:
            # The flags of a member that has lost its data may list the members of long ago.
            _check_is_new(member for member in listed if same_text(member.peer_urls, own_urls))
            unanswered = CannotJoin(f"cannot fetch cluster info from peer urls: {error}")
            raise refused or unanswered from None
        try:
            return running, await _find_local(initial, running, matcher)
        except CannotJoin as error:
            refused = refused or error
            listed += running.members


async def _find_local(
    initial: InitialCluster, running: RunningCluster, matcher: UrlMatcher
) -> MemberID:
    """Return this member's id. Each running member must match a configured one by its peer URLs,
    and vice versa. Raises CannotJoin."""
    place = f"error validating peerURLs {_show(running)}"
    if len(running.members) != len(initial.members):
        raise CannotJoin(f"{place}: member count is unequal")
    # The names may differ from those in the running cluster. Only the URLs matter.
    unmatched = {name: [str(url) for url in urls] for name, urls in initial.members.items()}
    local = None
    for member in running.members:
        name, why = await _match(member, unmatched, matcher)
        if not name:
            raise CannotJoin(
                f"{place}: PeerURLs: no match found for existing member ({member.id:x},"
                f" [{' '.join(member.peer_urls)}]), last resolver error ({why})"
            )
        # Two running members cannot match the same entry in the configuration.
        del unmatched[name]
        if name == initial.name:
            local = member.id
    assert local is not None, (initial.name, running)
    return local


async def _match(
    member: ClusterMember, names: dict[str, list[str]], matcher: UrlMatcher
) -> tuple[str, str]:
    """Return the configured name of a running member, and an empty string. If there is none, return
    an empty string and the reason why the last name in ``names`` does not match."""
    for name, urls in names.items():  # first compare only the text, which needs no DNS
        if same_text(member.peer_urls, urls):
            return name, ""
    why = ""
    for name, urls in names.items():
        why = await matcher.difference(member.peer_urls, urls)
        if not why:
            return name, ""
    return "", why


async def _is_compatible(
    others: list[ClusterMember], queries: PeerQueries, low: Version, high: Version
) -> bool:
    """Whether the cluster version that the others report is between these two. Some of them may be
    down, but at least one must respond."""
    # All are queried at the same time, because each one that is down would cost a whole timeout.
    versions = await asyncio.gather(*map(queries.version, others))
    agrees = False
    for member, text in zip(others, versions, strict=True):
        version = parse_version(text) if text is not None else None
        if version is None:
            continue
        if not low <= version <= high:
            lg.warn(
                "cluster version of remote member is not compatible;"
                f" too {'low' if version < low else 'high'}",
                remote_member_id=f"{member.id:x}",
                remote_member_cluster_version=text,
                minimum_cluster_version_supported=str(low),
                maximum_cluster_version_supported=str(high),
            )
            # One member that is too new is enough, because the cluster may already use features
            # that this member does not know.
            return False
        agrees = True
    return agrees


def _allowed(downgrading: bool) -> tuple[Version, Version]:
    """Return the lowest and the highest cluster version that this member may join.

    During a downgrade from 3.7 to 3.6, the cluster may still have version 3.7, while new members
    must run release 3.6. So during a downgrade, a member may join only a cluster that is one minor
    version above its own release.
    """
    if downgrading:
        above = Version(OWN.major, OWN.minor + 1)
        return above, above
    return LOWEST, OWN


def _has_quorum(running: RunningCluster, others: list[ClusterMember]) -> bool:
    """Whether the other members have a quorum without this one. If this member was added to a
    cluster of one, the existing member has no quorum. It is waiting for this member, and a request
    that needs a quorum would time out."""
    # This includes this member, which is already on the list.
    voters = sum(not member.is_learner for member in running.members)
    return sum(not member.is_learner for member in others) > voters // 2


def _show(running: RunningCluster) -> str:
    members = " ".join(
        f"{m.id:x}={m.name or '(not started)'} {quoted(m.peer_urls)}" for m in running.members
    )
    return f"{{ClusterID:{running.id:x} Members:[{members}]}}"
