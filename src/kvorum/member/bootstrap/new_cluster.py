"""Determines the ids and members of a new cluster (``--initial-cluster-state=new``). The member
list comes from ``--initial-cluster``, from DNS, or from a discovery service."""

from __future__ import annotations

from typing import Final

from kvorum.common.config import ServerConfig
from kvorum.common.log import get_logger
from kvorum.common.net.urls import parse_members
from kvorum.member.bootstrap.initial import (
    InitialCluster,
    has_duplicate_url,
    parse_initial,
    require_advertised,
    require_sound,
)
from kvorum.member.bootstrap.names import Names
from kvorum.member.bootstrap.peer_queries import NoCluster, PeerQueries
from kvorum.member.bootstrap.same_urls import UrlMatcher
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.booted import BootstrappedCluster
from kvorum.member.server.errors import AlreadyStarted, BadInitialCluster, DiscoveryFailed

MEMBERS_TIMEOUT: Final = 1.0
"""Timeout in seconds for querying one URL of another member. Most of them are not running yet."""

lg = get_logger()


async def new_cluster(config: ServerConfig, http: HttpClient, names: Names) -> BootstrappedCluster:
    """Return the ids of this member in the new cluster, and all members. Raises BadInitialCluster,
    DiscoveryFailed."""
    initial = await _configured(config, names)
    require_sound(initial)
    await require_advertised(config.initial_advertise_peer_urls, initial, UrlMatcher(names))
    await _require_not_begun(initial, http)
    # This comes last, because it waits until all other members have registered, and an invalid flag
    # should be reported before that.
    if config.discovery_endpoints:
        initial = await _discovered(config, initial)
    return BootstrappedCluster(initial.own_id, initial.cluster_id, first=initial.first_members())


async def _configured(config: ServerConfig, names: Names) -> InitialCluster:
    """Return the members listed in the flags or in DNS. With a discovery service, this is only this
    member, and the service's token replaces ``--initial-cluster-token``."""
    if config.discovery_endpoints:
        own = {config.name: config.initial_advertise_peer_urls}
        return InitialCluster(config.name, own, config.discovery_token)
    text = config.initial_cluster
    if config.discovery_srv:
        from kvorum.member.bootstrap.discovery_srv import ask_dns

        text = await ask_dns(config, names)
    return parse_initial(text, config.name, config.initial_cluster_token)


async def _discovered(config: ServerConfig, alone: InitialCluster) -> InitialCluster:
    """Return all members, once they have registered at the discovery service. ``alone`` contains
    only this member."""
    from kvorum.member.bootstrap.discovery_v3 import join_discovery

    lg.info("Bootstrapping cluster using v3 discovery.")
    # The id depends on the token, so it is known before those of the other members.
    text = await join_discovery(config, alone.own_id, str(alone))
    try:
        found = InitialCluster(config.name, parse_members(text), config.discovery_token)
    except ValueError:
        raise DiscoveryFailed(
            "failed to join discovery cluster (discovery: invalid peer URL)"
        ) from None
    if has_duplicate_url(found.members):
        raise BadInitialCluster(f"discovery cluster {found} has duplicate url")
    # Members with the same name share one entry, which then contains the URLs of both.
    if found.members.get(config.name) != alone.members[config.name]:
        raise BadInitialCluster(
            f'discovery cluster {found} has several members named "{config.name}":'
            " give each member a different --name"
        )
    return found


async def _require_not_begun(initial: InitialCluster, http: HttpClient) -> None:
    """Raise AlreadyStarted if the cluster is already running and includes this member. In that
    case, its data was lost. It must not start with an empty log, because its votes and
    acknowledgements have been counted."""
    try:
        queries = PeerQueries(http, MEMBERS_TIMEOUT)
        running = await queries.cluster(initial.others_urls(), quiet=True)
    except NoCluster:
        return
    # A member publishes its client URLs when it runs for the first time.
    if any(member.id == initial.own_id and member.client_urls for member in running.members):
        raise AlreadyStarted(f"member {initial.own_id:x} has already been bootstrapped")
    # A member that was replaced keeps its flags, but has another ID than they yield.
    own_urls = sorted(map(str, initial.members[initial.name]))
    for member in running.members if running.id == initial.cluster_id else ():
        if member.id != initial.own_id and sorted(member.peer_urls) == own_urls:
            raise AlreadyStarted(f"member {initial.own_id:x} has been replaced by {member.id:x}")
