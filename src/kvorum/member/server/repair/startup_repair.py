"""Starts a member whose files may be corrupt: chooses a repair, or refuses to start.

=======================================  ==========================================================
found                                    sources, in this order
=======================================  ==========================================================
the database is missing, empty,          another member's database; this member's log; a new member
outdated, corrupt or diverged            that an operator has added in this one's place; for
                                         single records, the copies of other members
the log is missing, short or corrupt     a new member that the others, or an operator, add
=======================================  ==========================================================

Every step can be interrupted. The next start finds the same corruption, or the fault in the
manifest.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum.common.log import get_logger
from kvorum.common.thread_pool import run_in_thread_to_completion
from kvorum.common.types import MemberID
from kvorum.config import ServerConfig
from kvorum.member.backend import DB_FILE_NAME, CorruptDatabaseError, lmdb_pages
from kvorum.member.backend.integrity_check import RecordChecksumError, check_file_integrity
from kvorum.member.membership import ClusterMember, reconfig_checks
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.errors import (
    LOG_LOSS_ERRORS,
    KeyIndexMismatchError,
    LogDatabaseMismatchError,
    LogLossError,
    RolledBackLogError,
    UnusableDatabaseError,
)
from kvorum.member.server.repair import log_loss, operator_advice, rejoin
from kvorum.member.server.repair.datadir_manifest import DataDirManifest, StorageFault
from kvorum.member.server.repair.force_new_cluster_guard import should_force_new_cluster
from kvorum.member.server.repair.peer_client import PeerClient
from kvorum.member.server.repair.rejoin import MemberReplacementError, PeerReportedMembership
from kvorum.member.server.repair.replace_db import (
    PEER_ALSO_CORRUPT_MESSAGE,
    DatabaseReplacer,
    DatabaseUnavailableError,
    is_older_than_snapshot,
    read_applied_index,
    read_peer_urls,
)
from kvorum.member.server.repair.startup_check import REJOIN_REQUEST_FILE

PEER_WAIT_SECONDS: Final = 20.0
"""How long to wait for other members, which may be starting, too."""
RETRY_SECONDS: Final = 1.0
MAX_REPAIRS: Final = 3
"""How many repairs one start tries. A database may be replaced before the log turns out to be lost,
and a new member may find that its ID has been used."""

lg = get_logger()


async def repair_and_open(
    config: ServerConfig,
    http: HttpClient,
    open_member: Callable[[ServerConfig], Awaitable[None]],
    corruption: Exception,
) -> None:
    """Repair the ``corruption`` that ``open_member`` has raised, and call it again. It gets other
    settings if the member joins its cluster again.

    Raises UnusableDatabaseError or LogLossError, with advice for the operator, if no repair is
    possible.
    """
    for _ in range(MAX_REPAIRS):
        lg.warn("a file is damaged", error=str(corruption))
        repair = _StartupRepairAttempt(
            config, http, corruption, DataDirManifest(Path(config.member_dir))
        )
        new_config = await repair.run()
        try:
            return await open_member(new_config)
        except (UnusableDatabaseError, *LOG_LOSS_ERRORS) as error:
            corruption = error
    raise corruption


@dataclass(eq=False, repr=False)
class _StartupRepairAttempt:
    """One attempt to repair ``corruption``."""

    config: ServerConfig
    http: HttpClient
    corruption: Exception
    manifest: DataDirManifest
    _views: list[PeerReportedMembership] = field(default_factory=list)
    _removed: set[MemberID] = field(default_factory=set)
    _peer_errors: dict[str, str] = field(default_factory=dict)
    """The reason that each peer could not help, by URL."""
    _last_entries: dict[int, tuple[int, int]] = field(default_factory=dict)
    """By member ID: the term and index at the end of its log."""

    def __post_init__(self) -> None:
        self._request_file = Path(self.config.data_dir) / REJOIN_REQUEST_FILE
        self._deadline = asyncio.get_running_loop().time() + PEER_WAIT_SECONDS
        manifest_data = self.manifest.data
        # An operator's request overrides the ID in the old files, which may be another member's.
        is_requested = self._request_file.exists() and manifest_data.fault != StorageFault.LOG_LOST
        self._old_id = 0 if is_requested else manifest_data.member_id
        # The flags may list members that left long ago, or from which this one was split off.
        urls = (
            self.config.other_peer_urls
            if manifest_data.peer_urls is None
            else manifest_data.peer_urls
        )
        requested = self._request_file.read_text().split() if self._request_file.exists() else []
        self._urls = list(dict.fromkeys(requested or urls))

    async def run(self) -> ServerConfig:
        """Return the settings for the next attempt to start."""
        # The manifest may be from the time when this member was alone.
        if self._old_id and not (self._urls or self.manifest.data.was_forced):
            database = Path(self.config.snap_dir) / DB_FILE_NAME
            self._urls = await run_in_thread_to_completion(read_peer_urls, database, self._old_id)
        if isinstance(self.corruption, UnusableDatabaseError):
            try:
                with closing(DatabaseReplacer(self.config, self.manifest)) as replacer:
                    if await self._replace_database(replacer):
                        return self.config
            except LOG_LOSS_ERRORS as error:
                log_error_type = (
                    RolledBackLogError if isinstance(error, RolledBackLogError) else LogLossError
                )
                self.corruption = log_error_type(
                    f"{self.corruption}; the log is damaged, too: {error}"
                )
        if self._find_view_with_replacement() is None and not isinstance(
            self.corruption, UnusableDatabaseError
        ):
            await self._replace_member()
        if (view := self._find_view_with_replacement()) is None:
            error_type = (
                UnusableDatabaseError
                if isinstance(self.corruption, UnusableDatabaseError)
                else LogLossError
            )
            await asyncio.gather(*map(self._fetch_last_entry, self._views))
            explanation = await run_in_thread_to_completion(self._build_operator_advice)
            raise error_type(f"{self.corruption}. {explanation}") from self.corruption
        return await run_in_thread_to_completion(rejoin.prepare_to_rejoin, self.config, view)

    async def _replace_database(self, replacer: DatabaseReplacer) -> bool:
        manifest, self._old_id = self.manifest, replacer.metadata.NodeID
        self._removed = replacer.get_removed_members()
        replacer.check_log_complete()
        new_fault = (
            StorageFault.SUSPECT
            if isinstance(self.corruption, KeyIndexMismatchError)
            else StorageFault.CORRUPT
        )
        if manifest.data.fault in (StorageFault.NONE, StorageFault.CORRUPT):
            manifest.update(fault=new_fault)
        candidates = list(self._urls)
        while True:
            await self._refresh_cluster_views()
            if self._find_view_with_replacement() is not None:
                return False
            if (
                await self._fetch_database(replacer, candidates)
                or await run_in_thread_to_completion(replacer.prepare_rebuild_from_log)
                or await replacer.repair_records_from_peers(
                    self.http, [view.url for view in self._views]
                )
            ):
                fault = manifest.data.fault
                manifest.update(fault=StorageFault.NONE, last_fault=fault, last_repair=time.time())
                return True
            if not candidates or not await self._wait_before_retry():
                return False

    async def _fetch_database(self, replacer: DatabaseReplacer, candidates: list[str]) -> bool:
        """Try each running member in turn. Remove those from ``candidates`` that cannot help."""
        for url in [view.url for view in self._views if view.url in candidates]:
            try:
                await replacer.replace_from_peer(self.http, url)
            except DatabaseUnavailableError as error:
                self._record_peer_error(url, error)
                if error.is_final:
                    candidates.remove(url)
            else:
                return True
        return False

    async def _replace_member(self) -> None:
        """Ask the other members to add a new member in this one's place."""
        # With this flag, the operator has asked to leave the cluster, not to join it again.
        if should_force_new_cluster(self.config):
            await self._refresh_cluster_views()  # the advice depends on who else has the data
            return
        candidates = list(self._urls)
        while candidates:
            await self._refresh_cluster_views()
            if self._find_view_with_replacement() is not None:
                return
            for view in self._views:
                if view.url in candidates and await self._request_replacement(view, candidates):
                    await self._refresh_cluster_views()
                    break
            if (
                self._find_view_with_replacement() is not None
                or not candidates
                or not await self._wait_before_retry()
            ):
                return

    async def _request_replacement(
        self, view: PeerReportedMembership, candidates: list[str]
    ) -> bool:
        """Return whether the member behind ``view`` has replaced this one."""
        try:
            if view.local_member is None:
                raise MemberReplacementError("it lists no member with this one's peer URLs")
            if self._old_id not in (0, view.local_member.id):
                raise MemberReplacementError("it lists another member with this one's peer URLs")
            rejoin.check_disk_for_rejoin(self.config)
            if await rejoin.request_member_replacement(self.http, view):
                self._old_id = view.local_member.id
                return True
            candidates.remove(view.url)
            raise MemberReplacementError("it runs etcd, which cannot replace this member by itself")
        except MemberReplacementError as error:
            self._record_peer_error(view.url, error)
            return False

    async def _refresh_cluster_views(self) -> None:
        requests = [rejoin.fetch_cluster_view(self.config, self.http, url) for url in self._urls]
        cluster_id = self.manifest.data.cluster_id if self._old_id else 0
        self._views = []
        for url, view in zip(self._urls, await asyncio.gather(*requests), strict=True):
            if view is None:
                self._record_peer_error(url, "it is not responding")
            elif cluster_id not in (0, view.cluster_id):
                self._record_peer_error(url, "it belongs to another cluster")
            elif any(member.id in self._removed for member in view.members):
                # It is behind, or --force-new-cluster has split this member off from it.
                self._record_peer_error(url, "it lists a member that has been removed")
            else:
                self._views.append(view)

    async def _fetch_last_entry(self, view: PeerReportedMembership) -> None:
        peers = PeerClient(self.http, view.cluster_id)
        response = await peers.request(
            [view.url], f"{log_loss.ACKNOWLEDGEMENTS_PATH}{self._old_id:x}"
        )
        if (report := log_loss.parse_ack_report(response)) is not None:
            self._last_entries[report.member] = report.last_term, report.last_index

    def _find_view_with_replacement(self) -> PeerReportedMembership | None:
        """Return a member list with a new member that is waiting in this one's place."""
        if should_force_new_cluster(self.config):
            return None
        return next(
            (view for view in self._views if view.has_pending_replacement(self._old_id)), None
        )

    def _record_peer_error(self, url: str, reason: object) -> None:
        if self._peer_errors.get(url) != str(reason):
            self._peer_errors[url] = str(reason)
            lg.warn("another member cannot help with the repair", address=url, reason=str(reason))

    async def _wait_before_retry(self) -> bool:
        """Sleep before the next attempt. Return false instead if the deadline has passed."""
        if asyncio.get_running_loop().time() >= self._deadline:
            return False
        await asyncio.sleep(RETRY_SECONDS)
        return True

    def _build_operator_advice(self) -> str:
        """Return why there was no repair, and what the operator can do. This blocks."""
        if should_force_new_cluster(self.config) and self._views:
            return (
                "--force-new-cluster needs intact files. Other members are running, so start this"
                " one without the flag, or use the flag on one of them"
            )
        if self.manifest.data.forked_from:
            loss_advice = operator_advice.advise_accept_data_loss(
                self.config, self._assess_database(), has_peers=True
            )
            return f"{operator_advice.FORKED_LOG_ADVICE} {loss_advice}"
        peer_errors = "; ".join(f"{url}: {reason}" for url, reason in self._peer_errors.items())
        prefix = f"No other member could help ({peer_errors}). " if peer_errors else ""
        start_others = "If other members are down, start them, then start this member again."
        surviving = self._assess_database()
        # Until the others have these records, they may be unable to change the members.
        if (
            surviving is operator_advice.SurvivingData.MOST_RECORDS
            and PEER_ALSO_CORRUPT_MESSAGE in peer_errors
        ):
            return prefix + operator_advice.advise_salvage_on_peer(self.config)
        for view in self._views:
            for listed in view.members:
                if listed.id == self._old_id and listed != view.local_member:
                    return prefix + operator_advice.advise_fix_peer_urls(listed)
        for view in self._views:
            voters = [member for member in view.members if not member.is_learner]
            running_ids = {member.id for member in self._filter_running_members(voters)}
            if len(running_ids) > len(voters) // 2:
                staying = [member for member in voters if member != view.local_member]
                # Otherwise, the cluster would allow the removal, but not the addition.
                if not reconfig_checks.has_connected_quorum_after_add(
                    staying, running_ids.__contains__
                ):
                    prefix += f"{start_others} If they are permanently lost, remove them first. "
                return prefix + operator_advice.advise_replace_member(self.config, view)
        if surviving is operator_advice.SurvivingData.MOST_RECORDS:
            start_others += f" {operator_advice.advise_salvage_from_peer(self.config)}"
        for view in self._views:
            # Even a learner has more than a backup.
            if running := self._filter_running_members(
                sorted(view.members, key=lambda member: member.is_learner)
            ):
                force = operator_advice.advise_force_new_cluster(
                    self.config, view, self._pick_most_up_to_date(running)
                )
                return f"{prefix}{start_others} {force}"
        loss_advice = operator_advice.advise_accept_data_loss(
            self.config, surviving, has_peers=bool(peer_errors)
        )
        if not peer_errors and self.manifest.data.peer_urls is None:
            return (
                "If the cluster has other members, list them in --initial-cluster, and start this"
                f" member again. Only if it has none, continue as follows. {loss_advice}"
            )
        if not peer_errors:
            return f"No other member has a copy. {loss_advice}"
        return (
            f"{prefix}{start_others} Only if they are permanently lost, continue with this member"
            f" alone. {loss_advice}"
        )

    def _pick_most_up_to_date(self, members: list[ClusterMember]) -> ClusterMember:
        """Return the member with the most up-to-date log (Raft paper, section 5.4.1), or the first
        one if that is unknown, as with etcd."""
        if any(member.id not in self._last_entries for member in members):
            return members[0]
        return max(members, key=lambda member: self._last_entries[member.id])

    def _filter_running_members(self, members: list[ClusterMember]) -> list[ClusterMember]:
        urls = {view.url for view in self._views}
        return [member for member in members if not urls.isdisjoint(member.peer_urls)]

    def _assess_database(self) -> operator_advice.SurvivingData:
        database = Path(self.config.snap_dir) / DB_FILE_NAME
        is_rolled_back = isinstance(self.corruption, RolledBackLogError)
        has_content = read_applied_index(database) > 0 or not lmdb_pages.LAYOUT_SUPPORTED
        can_replay = self.manifest.data.can_replay_log(self.config.max_learners)
        if is_rolled_back and not self._urls and (has_content or can_replay):
            return operator_advice.SurvivingData.OLD_LOG
        if isinstance(self.corruption, LogDatabaseMismatchError):
            return operator_advice.SurvivingData.NOTHING
        try:
            check_file_integrity(database, check_records=True)
        except CorruptDatabaseError as error:
            is_partial = isinstance(error, RecordChecksumError)
            return (
                operator_advice.SurvivingData.MOST_RECORDS
                if is_partial
                else operator_advice.SurvivingData.NOTHING
            )
        except OSError:
            return operator_advice.SurvivingData.NOTHING
        if isinstance(self.corruption, KeyIndexMismatchError):
            return operator_advice.SurvivingData.SUSPECT_RECORDS
        if isinstance(self.corruption, UnusableDatabaseError) or not has_content:
            return operator_advice.SurvivingData.NOTHING
        fault = self.manifest.data.fault
        if fault in (StorageFault.SUSPECT, StorageFault.DIVERGED):
            return operator_advice.SurvivingData.UNTRUSTED_DATABASE
        # If the log was rolled back, the database was, too, or the start would have noticed.
        if is_rolled_back or fault == StorageFault.LOG_LOST or is_older_than_snapshot(database):
            return operator_advice.SurvivingData.OLD_DATABASE
        return operator_advice.SurvivingData.DATABASE
