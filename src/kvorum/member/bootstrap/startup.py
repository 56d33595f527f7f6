"""Chooses how a member starts, and where its ids and members come from::

the directory has a log       restart      the log and the database
--initial-cluster-state=new   new_cluster  the flags, DNS, or a discovery service
...=existing                  join         the running cluster
"""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from kvorum.common.fsync import fsync_directory
from kvorum.common.log import get_logger
from kvorum.config import ServerConfig
from kvorum.member.backend import DB_FILE_NAME
from kvorum.member.bootstrap.dns_resolver import DnsResolver
from kvorum.member.bootstrap.init_datadir import has_applied_entries, init_data_dir
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.bootstrap_result import (
    BootState,
    BootstrapMembership,
    MemberDirectories,
    make_missing_wal_error,
)
from kvorum.member.server.errors import (
    AlreadyBootstrappedError,
    BadDataDirectoryError,
    LogLossError,
)
from kvorum.member.server.repair.datadir_manifest import DataDirManifest, StorageFault
from kvorum.member.server.repair.force_new_cluster_guard import warn_if_force_flag_ignored
from kvorum.member.server.repair.startup_check import (
    REJOIN_REQUEST_FILE,
    check_log_is_usable,
    check_restore_is_finished,
    undo_unfinished_rebuild,
)
from kvorum.member.server.snapshots.bolt_import import BOLT_FILE_NAME
from kvorum.member.wal.segment_names import wal_exists

__all__ = ["BootState", "bootstrap"]

lg = get_logger()


async def bootstrap(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    http: HttpClient,
    resolver: DnsResolver | None = None,
) -> BootState:
    """Open the data directory. If it is empty, start a new cluster or join an existing one.

    ``http`` sends requests to other members. If a start is interrupted at any point, it can be
    repeated.

    Raises:
        BadDataDirectoryError, BadInitialClusterError, ClusterJoinError, DiscoveryError: the member
        cannot run with
            this directory, these settings, or this cluster.
        WALError, BackendError: a file cannot be opened, is corrupt, or is in use.
    """
    _reject_managed_directory(config)
    check_restore_is_finished(config)
    directories = MemberDirectories.create(config)
    manifest = DataDirManifest(Path(config.member_dir))
    warn_if_force_flag_ignored(config)
    check_log_is_usable(config, manifest)
    undo_unfinished_rebuild(directories.snap / DB_FILE_NAME, directories.wal, manifest)

    async def resolve_identity() -> BootstrapMembership:
        return await _resolve_identity(config, http, resolver or DnsResolver())

    if wal_exists(directories.wal):
        # A discovery token that was left in the flags is harmless, but its lack of effect may
        # surprise the operator.
        if config.discovery_endpoints:
            lg.warn(
                "discovery token is ignored since cluster already initialized; valid logs are"
                " found",
                wal_dir=config.wal_path,
            )
        # Each way of starting loads only the modules it needs.
        from kvorum.member.bootstrap.restart import restart_from_data_dir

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
        if manifest.data.member_id:
            raise LogLossError(
                f"the member has lost both its database and its log in {directories.wal}"
            )
        try:
            cluster = await resolve_identity()
        except AlreadyBootstrappedError:
            lg.error(
                "this member has run before, but its data directory is empty. If the data is lost,"
                " start it with --initial-cluster-state=existing, and the others will replace it",
                data_dir=config.data_dir,
            )
            raise
        booted = init_data_dir(config, loop, directories, cluster, manifest=manifest)
        _clear_rejoin_request(config, manifest)
    return booted


def _clear_rejoin_request(config: ServerConfig, manifest: DataDirManifest) -> None:
    """Delete the rejoin request, now that the new member has a log."""
    request_path = Path(config.data_dir) / REJOIN_REQUEST_FILE
    if request_path.exists():
        manifest.update(last_fault=StorageFault.LOG_LOST, last_repair=time.time(), is_copy=True)
        request_path.unlink()
        fsync_directory(request_path.parent)


def _reject_managed_directory(config: ServerConfig) -> None:
    """Raise BadDataDirectoryError for a directory of ``kvorum up`` or ``embed.join``. Their data is
    one level deeper, and a new, empty member would make it look lost."""
    directory = Path(config.data_dir)
    if os.path.exists(directory / "kvorumctl.env") and not os.path.exists(config.member_dir):
        owner = "embed.join" if os.path.exists(directory / "copy.json") else "`kvorum up`"
        raise BadDataDirectoryError(
            f"{directory} belongs to {owner}: start its member with {owner}, or choose a different"
            " data directory"
        )


async def _resolve_identity(
    config: ServerConfig, http: HttpClient, resolver: DnsResolver
) -> BootstrapMembership:
    """Return the ids and the cluster of a member that has no data yet."""
    if config.is_new_cluster:
        from kvorum.member.bootstrap.new_cluster import resolve_new_cluster

        return await resolve_new_cluster(config, http, resolver)
    from kvorum.member.bootstrap.initial_cluster import build_initial_cluster
    from kvorum.member.bootstrap.join import join_existing_cluster
    from kvorum.member.bootstrap.url_match import UrlListComparator

    # The token does not affect the ids here, because they come from the running cluster.
    text, token = config.initial_cluster, config.initial_cluster_token
    return await join_existing_cluster(
        config, build_initial_cluster(text, config.name, token), http, UrlListComparator(resolver)
    )
