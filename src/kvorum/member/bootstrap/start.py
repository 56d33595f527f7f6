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

from kvorum.common.config import ServerConfig
from kvorum.common.directories import fsync_directory
from kvorum.common.log import get_logger
from kvorum.member.backend import FILE_NAME
from kvorum.member.bootstrap.begin import begin, holds_entries
from kvorum.member.bootstrap.names import Names
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.booted import (
    Booted,
    BootstrappedCluster,
    Directories,
    log_is_missing,
)
from kvorum.member.server.errors import AlreadyStarted, BadDataDirectory, LostLog
from kvorum.member.server.repair.force_flag import warn_about_leftover_flag
from kvorum.member.server.repair.manifest import Fault, Manifest
from kvorum.member.server.repair.startup_check import (
    REJOIN_REQUEST,
    check_log_is_usable,
    check_restore_is_finished,
    undo_unfinished_rebuild,
)
from kvorum.member.server.snapshots.goimport import GO_FILE_NAME
from kvorum.member.wal.names import exists

__all__ = ["Booted", "bootstrap"]

lg = get_logger()


async def bootstrap(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    http: HttpClient,
    names: Names | None = None,
) -> Booted:
    """Open the data directory. If it is empty, start a new cluster or join an existing one.

    ``http`` sends requests to other members. If a start is interrupted at any point, it can be
    repeated.

    Raises:
        BadDataDirectory, BadInitialCluster, CannotJoin, DiscoveryFailed: the member cannot run with
            this directory, these settings, or this cluster.
        WALError, BackendError: a file cannot be opened, is damaged, or is in use.
    """
    _refuse_home(config)
    check_restore_is_finished(config)
    places = Directories.make(config)
    manifest = Manifest(Path(config.member_dir))
    warn_about_leftover_flag(config)
    check_log_is_usable(config, manifest)
    undo_unfinished_rebuild(places.snap / FILE_NAME, places.wal, manifest)

    async def identify() -> BootstrappedCluster:
        return await _identify(config, http, names or Names())

    if exists(places.wal):
        # A discovery token that was left in the flags is harmless, but its lack of effect may
        # surprise the operator.
        if config.discovery_endpoints:
            lg.warn(
                "discovery token is ignored since cluster already initialized; valid logs are"
                " found",
                wal_dir=config.wal_path,
            )
        # Each way of starting loads only the modules it needs.
        from kvorum.member.bootstrap.restart import restart

        booted = await restart(config, loop, places, identify, manifest=manifest)
    else:
        go_database = places.snap / GO_FILE_NAME
        # This is a directory of etcd without its log. Starting a new cluster here would hide the
        # data.
        if go_database.exists():
            raise log_is_missing(go_database, places.wal)
        # Found out first, because the cluster would only say that it knows this member.
        if holds_entries(places.snap / FILE_NAME):
            raise log_is_missing(places.snap / FILE_NAME, places.wal)
        if manifest.facts.member_id:
            raise LostLog(f"the member has lost both its database and its log in {places.wal}")
        try:
            cluster = await identify()
        except AlreadyStarted:
            lg.error(
                "this member has run before, but its data directory is empty. If the data is lost,"
                " start it with --initial-cluster-state=existing, and the others will replace it",
                data_dir=config.data_dir,
            )
            raise
        booted = begin(config, loop, places, cluster, manifest=manifest)
        _finish_rejoining(config, manifest)
    return booted


def _finish_rejoining(config: ServerConfig, manifest: Manifest) -> None:
    """Delete the request to join again, now that the new member has a log."""
    request = Path(config.data_dir) / REJOIN_REQUEST
    if request.exists():
        manifest.update(last_fault=Fault.LOG_LOST, last_repair=time.time(), is_copy=True)
        request.unlink()
        fsync_directory(request.parent)


def _refuse_home(config: ServerConfig) -> None:
    """Raise BadDataDirectory for a directory of ``kvorum up`` or ``embed.join``. Their data is one
    level deeper, and a new, empty member would make it look lost."""
    folder = Path(config.data_dir)
    if os.path.exists(folder / "kvorumctl.env") and not os.path.exists(config.member_dir):
        owner = "embed.join" if os.path.exists(folder / "copy.json") else "`kvorum up`"
        raise BadDataDirectory(
            f"{folder} belongs to {owner}: start its member with {owner}, or choose a different"
            " data directory"
        )


async def _identify(config: ServerConfig, http: HttpClient, names: Names) -> BootstrappedCluster:
    """Return the ids and the cluster of a member that has no data yet."""
    if config.is_new_cluster:
        from kvorum.member.bootstrap.new_cluster import new_cluster

        return await new_cluster(config, http, names)
    from kvorum.member.bootstrap.initial import parse_initial
    from kvorum.member.bootstrap.join import join
    from kvorum.member.bootstrap.same_urls import UrlMatcher

    # The token does not affect the ids here, because they come from the running cluster.
    text, token = config.initial_cluster, config.initial_cluster_token
    return await join(config, parse_initial(text, config.name, token), http, UrlMatcher(names))
