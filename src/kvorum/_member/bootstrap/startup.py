"""Chooses how a member starts, and where its ids and members come from::

the directory has a log       restart      the log and the database
--initial-cluster-state=new   new_cluster  the flags, DNS, or a discovery service
...=existing                  join         the running cluster
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from kvorum._common.log import get_logger
from kvorum._common.member_env_file import find_directory_mode
from kvorum._member.backend import DB_FILE_NAME
from kvorum._member.bootstrap.dns_resolver import DnsResolver
from kvorum._member.bootstrap.init_datadir import has_applied_entries, init_data_dir
from kvorum._member.config import ServerConfig
from kvorum._member.file_names import BOLT_FILE_NAME
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.bootstrap_result import (
    BootState,
    BootstrapMembership,
    MemberDirectories,
    make_missing_wal_error,
)
from kvorum._member.server.errors import (
    BadDataDirectoryError,
    LogLossError,
)
from kvorum._member.server.repair.datadir_manifest import DataDirManifest, ManifestData
from kvorum._member.server.repair.health import DataHealth, HealthState
from kvorum._member.server.repair.startup.file_checks import (
    check_no_files_were_moved,
)
from kvorum._member.server.repair.startup.force_new_cluster_guard import (
    should_force_new_cluster,
    warn_if_force_flag_ignored,
)
from kvorum._member.wal.segment_names import wal_exists

__all__ = ["BootState", "bootstrap"]

lg = get_logger()


async def bootstrap(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    http: HttpClient,
    resolver: DnsResolver | None = None,
    check_creation: Callable[[], Awaitable[None]] | None = None,
) -> BootState:
    """Open the data directory. If it is empty, start a new cluster or join an existing one.

    ``http`` sends requests to other members. If a start is interrupted at any point, it can be
    repeated. ``check_creation`` can prevent a new cluster, by raising an error.

    Raises:
        BadDataDirectoryError, BadInitialClusterError, ClusterJoinError, DiscoveryError: the member
        cannot run with
            this directory, these settings, or this cluster.
        WALError, BackendError: a file cannot be opened, is corrupt, or is in use.
    """
    _reject_managed_directory(config)
    check_no_files_were_moved(config)
    directories = MemberDirectories.create(config)
    manifest = DataDirManifest(Path(config.member_dir))
    warn_if_force_flag_ignored(config)

    async def resolve_identity() -> BootstrapMembership:
        return await _resolve_identity(config, http, resolver or DnsResolver(), check_creation)

    if wal_exists(directories.wal):
        is_lost = DataHealth(manifest).state is HealthState.LOG_LOST
        if is_lost and not should_force_new_cluster(config):
            raise LogLossError("the log has lost votes or entries that other members had received")
        # A discovery token that was left in the flags is harmless, but its lack of effect may
        # surprise the operator.
        if config.discovery_endpoints:
            lg.warn(
                "discovery token is ignored since cluster already initialized; valid logs are"
                " found",
                wal_dir=config.wal_path,
            )
        # Each way of starting loads only the modules it needs.
        from kvorum._member.bootstrap.restart import restart_from_data_dir

        booted = await restart_from_data_dir(
            config, loop, directories, resolve_identity, manifest=manifest
        )
    else:
        bolt_database = directories.snap / BOLT_FILE_NAME
        # This is an etcd data directory without its log. Starting a new cluster here would hide the
        # data.
        if bolt_database.exists():
            raise make_missing_wal_error(bolt_database, directories.wal)
        # Check this first, because the cluster would only report that it already knows this member.
        if has_applied_entries(directories.snap / DB_FILE_NAME):
            raise make_missing_wal_error(directories.snap / DB_FILE_NAME, directories.wal)
        former_id = manifest.data.member_id
        identity = None if former_id and config.is_new_cluster else await resolve_identity()
        # Only the manifest is left. That is fine if the member has been replaced.
        if identity is None or identity.member == former_id:
            raise LogLossError(
                f"the member has lost both its database and its log in {directories.wal}"
            )
        manifest.update(**ManifestData()._asdict())
        booted = init_data_dir(config, loop, directories, identity, manifest=manifest)
    return booted


def _reject_managed_directory(config: ServerConfig) -> None:
    """Raise BadDataDirectoryError for a directory of ``kvorum up`` or ``embed.join``. Their data is
    one level deeper, and a new, empty member would make it look lost."""
    directory = Path(config.data_dir)
    if (mode := find_directory_mode(directory)) and not os.path.exists(config.member_dir):
        raise BadDataDirectoryError(
            f"{directory} belongs to {mode.value}: start it that way, or choose another directory"
        )


async def _resolve_identity(
    config: ServerConfig,
    http: HttpClient,
    resolver: DnsResolver,
    check_creation: Callable[[], Awaitable[None]] | None,
) -> BootstrapMembership:
    """Return the ids and the cluster of a member that has no data yet."""
    if config.is_new_cluster:
        from kvorum._member.bootstrap.new_cluster import resolve_new_cluster

        return await resolve_new_cluster(config, http, resolver, check_creation)
    from kvorum._member.bootstrap.initial_cluster import build_initial_cluster
    from kvorum._member.bootstrap.join import join_existing_cluster
    from kvorum._member.bootstrap.url_match import UrlListComparator

    # The token does not affect the ids here, because they come from the running cluster.
    text, token = config.initial_cluster, config.initial_cluster_token
    return await join_existing_cluster(
        config, build_initial_cluster(text, config.name, token), http, UrlListComparator(resolver)
    )
