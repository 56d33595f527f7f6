"""Handles a start that has found damage: replaces the database if it can, and otherwise refuses to
start, with advice for the operator.

Every step can be interrupted. The next start finds the same damage, or the fault in the manifest.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.types import MemberID
from kvorum._member.backend import DB_FILE_NAME
from kvorum._member.config import ServerConfig
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.errors import (
    LOG_LOSS_ERRORS,
    BadDataDirectoryError,
    KeyIndexMismatchError,
    LogLossError,
    UnusableDatabaseError,
)
from kvorum._member.server.repair import log_loss
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.health import DataHealth, HealthEvent, HealthState
from kvorum._member.server.repair.peer_client import ClusterView, PeerClient, fetch_cluster_view
from kvorum._member.server.repair.startup.operator_advice import FailedStart
from kvorum._member.server.repair.startup.replace_db import (
    DatabaseReplacer,
    DatabaseUnavailableError,
    read_peer_urls,
)

PEER_WAIT_SECONDS: Final = 20.0
"""How long to wait for the other members, which may be starting, too."""
RETRY_SECONDS: Final = 1.0
MAX_REPAIRS: Final = 2
"""How many databases one start tries: etcd's, and then another member's."""
_NOT_RESPONDING: Final = "it is not responding"

lg = get_logger()


async def repair_and_open(
    config: ServerConfig,
    http: HttpClient,
    open_member: Callable[[], Awaitable[None]],
    damage: Exception,
) -> None:
    """Repair the ``damage`` that ``open_member`` has raised, and call it again.

    Raises LogLossError if the member has to be replaced, and BadDataDirectoryError if there is no
    repair for another reason. Both messages end with advice.
    """
    for _ in range(MAX_REPAIRS):
        lg.warn("a file is damaged", error=str(damage))
        if not isinstance(damage, UnusableDatabaseError):
            break
        repair = _StartupRepair(config, http, damage)
        if not await repair.replace_database():
            raise await repair.build_error() from damage
        try:
            return await open_member()
        except (UnusableDatabaseError, *LOG_LOSS_ERRORS) as error:
            damage = error
    raise await _StartupRepair(config, http, damage).build_error() from damage


class _StartupRepair:
    """One attempt to repair ``damage``, with the help of the members that respond."""

    def __init__(self, config: ServerConfig, http: HttpClient, damage: Exception) -> None:
        self._config, self._http, self._damage = config, http, damage
        self._health = DataHealth(DataDirManifest(Path(config.member_dir)))
        self._database = Path(config.snap_dir) / DB_FILE_NAME
        known = self._health.manifest.data
        self._member_id, self._cluster_id = known.member_id, known.cluster_id
        self._urls = self._health.manifest.get_peer_urls(config.other_peer_urls)
        self._removed: set[MemberID] = set()
        self._views: list[ClusterView] = []
        self._peer_errors: dict[str, str] = {}
        self._deadline = asyncio.get_running_loop().time() + PEER_WAIT_SECONDS

    async def replace_database(self) -> bool:
        """Return whether the member has a usable database now."""
        manifest = self._health.manifest
        # A repair would write to the log, which the right directory could not be used with.
        if self._config.wal_dir and not (manifest.path.exists() or self._database.exists()):
            return False
        try:
            with closing(DatabaseReplacer(self._config, manifest)) as replacer:
                replacer.check_log_complete()
                self._member_id = replacer.metadata.NodeID
                self._cluster_id = replacer.metadata.ClusterID
                self._removed = replacer.get_removed_members()
                is_suspect = isinstance(self._damage, KeyIndexMismatchError)
                self._health.handle(
                    HealthEvent.DAMAGE_CONFIRMED if is_suspect else HealthEvent.CHECK_FAILED
                )
                is_replaced = await self._try_all_sources(replacer)
        except LOG_LOSS_ERRORS as error:
            self._damage = LogLossError(f"{self._damage}; the log is damaged, too: {error}")
            return False
        if is_replaced:
            manifest.update(last_fault=self._health.state, last_repair=time.time())
            self._health.handle(HealthEvent.DATABASE_REPLACED)
        return is_replaced

    async def _try_all_sources(self, replacer: DatabaseReplacer) -> bool:
        if await run_in_thread_to_completion(replacer.switch_to_etcd_database):
            return True
        hopeless: set[str] = set()
        while True:
            await self._refresh_views()
            urls = [view.url for view in self._views if view.url not in hopeless]
            for url in urls:
                try:
                    await replacer.replace_from_peer(self._http, url)
                    return True
                except DatabaseUnavailableError as error:
                    self._record_peer_error(url, error)
                    if error.is_final:
                        hopeless.add(url)
            # In any other state, the records that look intact may be wrong.
            if self._health.state is HealthState.UNVERIFIED and (
                await replacer.repair_records_from_peers(self._http, urls)
            ):
                return True
            if hopeless.issuperset(self._urls) or not await self._wait_before_retry():
                return False

    async def _wait_before_retry(self) -> bool:
        """Sleep before the next attempt. Return false instead if the deadline has passed."""
        if asyncio.get_running_loop().time() >= self._deadline:
            return False
        await asyncio.sleep(RETRY_SECONDS)
        return True

    async def _refresh_views(self) -> None:
        # The manifest may be from the time when this member was alone.
        if self._member_id and not self._urls:
            self._urls = await run_in_thread_to_completion(
                read_peer_urls, self._database, self._member_id
            )
        views = await asyncio.gather(*[fetch_cluster_view(self._http, url) for url in self._urls])
        self._views = []
        for url, view in zip(self._urls, views, strict=True):
            if view is None:
                self._record_peer_error(url, _NOT_RESPONDING)
            elif self._cluster_id not in (0, view.cluster_id):
                self._record_peer_error(url, "it belongs to another cluster")
            elif any(member.id in self._removed for member in view.members):
                # It is behind, or --force-new-cluster has split this member off from it.
                self._record_peer_error(url, "it lists a member that has been removed")
            else:
                self._views.append(view)
                if self._peer_errors.get(url) == _NOT_RESPONDING:
                    del self._peer_errors[url]
        # The flags of a member that joined early do not list those that came later.
        own_urls = set(map(str, self._config.initial_advertise_peer_urls))
        others = [m for view in self._views for m in view.members if m.id != self._member_id]
        if unknown := {url for m in others for url in m.peer_urls} - own_urls - set(self._urls):
            self._urls += sorted(unknown)
            await self._refresh_views()

    def _record_peer_error(self, url: str, reason: object) -> None:
        if self._peer_errors.get(url) != str(reason):
            self._peer_errors[url] = str(reason)
            lg.warn("another member cannot help with the repair", address=url, reason=str(reason))

    async def build_error(self) -> BadDataDirectoryError:
        """Return the error with which the member refuses to start."""
        await self._refresh_views()
        # Without a majority of the members, the advice would be to give up data.
        while _NOT_RESPONDING in self._peer_errors.values() and await self._wait_before_retry():
            await self._refresh_views()
        last_entries = await asyncio.gather(*map(self._fetch_last_entry, self._views))
        failure = FailedStart(
            self._config,
            self._health,
            self._damage,
            MemberID(self._member_id),
            self._views,
            self._peer_errors,
            dict(filter(None, last_entries)),
        )
        message = f"{self._damage}. {await run_in_thread_to_completion(failure.advise)}"
        if isinstance(self._damage, UnusableDatabaseError):
            return UnusableDatabaseError(message)
        # After a fork, this member may be the only one with some acknowledged writes.
        is_forked = bool(self._health.manifest.data.forked_from)
        return BadDataDirectoryError(message) if is_forked else LogLossError(message)

    async def _fetch_last_entry(self, view: ClusterView) -> tuple[int, tuple[int, int]] | None:
        """Return a member's ID, with the term and the index at the end of its log."""
        path = f"{log_loss.ACKNOWLEDGEMENTS_PATH}{self._member_id:x}"
        response = await PeerClient(self._http, view.cluster_id).request([view.url], path)
        report = log_loss.parse_ack_report(response)
        return report and (report.member, (report.last_term, report.last_index))
