"""Determines the ids and members of a new cluster (``--initial-cluster-state=new``). The member
list comes from ``--initial-cluster``, from DNS, or from a discovery service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from kvorum._common.log import get_logger
from kvorum._member.bootstrap.dns_resolver import DnsResolver
from kvorum._member.bootstrap.initial_cluster import (
    InitialCluster,
    build_initial_cluster,
    check_advertised_peer_urls,
    has_duplicate_url,
    validate_initial_cluster,
)
from kvorum._member.bootstrap.peer_queries import (
    ClusterUnreachableError,
    PeerQueryClient,
    RunningClusterInfo,
)
from kvorum._member.bootstrap.url_match import UrlListComparator
from kvorum._member.config import ServerConfig
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.bootstrap_result import BootstrapMembership
from kvorum._member.server.errors import (
    AlreadyBootstrappedError,
    BadInitialClusterError,
    DiscoveryError,
)
from kvorum._wire.net.urls import parse_initial_cluster

MEMBERS_TIMEOUT_SECONDS: Final = 1.0
"""Timeout in seconds for querying one URL of another member. Most of them are not running yet."""

lg = get_logger()


async def resolve_new_cluster(
    config: ServerConfig,
    http: HttpClient,
    resolver: DnsResolver,
    check_creation: Callable[[], Awaitable[None]] | None = None,
) -> BootstrapMembership:
    """Return the ids of this member in the new cluster, and all members. ``check_creation`` is
    called unless other members are running. Raises BadInitialClusterError, DiscoveryError."""
    initial = await _load_initial_cluster(config, resolver)
    validate_initial_cluster(initial)
    await check_advertised_peer_urls(
        config.initial_advertise_peer_urls, initial, UrlListComparator(resolver)
    )
    if running := await _fetch_running_cluster(initial, http):
        _check_not_bootstrapped(initial, running)
    elif check_creation is not None:
        await check_creation()
    # This comes last, because it waits until all other members have registered, and an invalid flag
    # should be reported before that.
    if config.discovery_endpoints:
        initial = await _run_v3_discovery(config, initial)
    return BootstrapMembership(
        initial.local_id, initial.cluster_id, initial_members=initial.initial_members()
    )


async def _load_initial_cluster(config: ServerConfig, resolver: DnsResolver) -> InitialCluster:
    """Return the members listed in the flags or in DNS. With a discovery service, this is only this
    member, and the service's token replaces ``--initial-cluster-token``."""
    if config.discovery_endpoints:
        local_entry = {config.name: config.initial_advertise_peer_urls}
        return InitialCluster(config.name, local_entry, config.discovery_token)
    text = config.initial_cluster
    if config.discovery_srv:
        from kvorum._member.bootstrap.discovery_srv import discover_members_by_srv

        text = await discover_members_by_srv(config, resolver)
    return build_initial_cluster(text, config.name, config.initial_cluster_token)


async def _run_v3_discovery(config: ServerConfig, local_only: InitialCluster) -> InitialCluster:
    """Return all members, once they have registered at the discovery service. ``local_only``
    contains only this member."""
    from kvorum._member.bootstrap.discovery_v3 import register_and_wait_for_peers

    lg.info("Bootstrapping cluster using v3 discovery.")
    # The id depends on the token, so it is known before those of the other members.
    text = await register_and_wait_for_peers(config, local_only.local_id, str(local_only))
    try:
        discovered = InitialCluster(
            config.name, parse_initial_cluster(text), config.discovery_token
        )
    except ValueError:
        raise DiscoveryError(
            "failed to join discovery cluster (discovery: invalid peer URL)"
        ) from None
    if has_duplicate_url(discovered.members):
        raise BadInitialClusterError(f"discovery cluster {discovered} has duplicate url")
    # Members with the same name share one entry, which then contains the URLs of both.
    if discovered.members.get(config.name) != local_only.members[config.name]:
        raise BadInitialClusterError(
            f'discovery cluster {discovered} has several members named "{config.name}":'
            " give each member a different --name"
        )
    return discovered


async def _fetch_running_cluster(
    initial: InitialCluster, http: HttpClient
) -> RunningClusterInfo | None:
    await http.wait_for_dns(initial.remote_peer_urls())
    try:
        queries = PeerQueryClient(http, MEMBERS_TIMEOUT_SECONDS)
        return await queries.fetch_cluster(initial.remote_peer_urls(), quiet=True)
    except ClusterUnreachableError:
        return None


def _check_not_bootstrapped(initial: InitialCluster, running: RunningClusterInfo) -> None:
    """Raise AlreadyBootstrappedError if the cluster is already running and includes this member. In
    that case, its data was lost. It must not start with an empty log, because its votes and
    acknowledgements have been counted."""
    # A member publishes its client URLs when it runs for the first time.
    if any(member.id == initial.local_id and member.client_urls for member in running.members):
        raise AlreadyBootstrappedError(f"member {initial.local_id:x} has already been bootstrapped")
    # A member that was replaced keeps its flags, but its ID no longer matches the one computed from
    # them.
    local_urls = sorted(map(str, initial.members[initial.name]))
    for member in running.members if running.id == initial.cluster_id else ():
        if member.id != initial.local_id and sorted(member.peer_urls) == local_urls:
            raise AlreadyBootstrappedError(
                f"member {initial.local_id:x} has been replaced by {member.id:x}"
            )
