"""Starts a member whose files may be damaged: chooses a repair, or refuses to start.

=======================================  ==========================================================
found                                    sources, in this order
=======================================  ==========================================================
the database is missing, empty,          another member's database; this member's log; a new member
outdated, damaged or diverged            that an operator has added in this one's place; for
                                         single records, the copies of other members
the log is missing, short or damaged     a new member that the others, or an operator, add
=======================================  ==========================================================

Every step can be interrupted. The next start finds the same damage, or the fault in the manifest.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum.common.config import ServerConfig
from kvorum.common.log import get_logger
from kvorum.common.types import MemberID
from kvorum.member.backend import FILE_NAME, CorruptError, pages
from kvorum.member.backend.check import CorruptRecords, check_file
from kvorum.member.membership import ClusterMember, quorum
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.errors import (
    LOST_LOG,
    DamagedDatabase,
    LostLog,
    RolledBackLog,
    SuspectDatabase,
    UnrelatedLog,
)
from kvorum.member.server.repair import advice, log_loss, rejoin
from kvorum.member.server.repair.force_flag import forces_new_cluster
from kvorum.member.server.repair.manifest import Fault, Manifest
from kvorum.member.server.repair.peer_requests import PeerClient
from kvorum.member.server.repair.rejoin import CannotReplace, ClusterView
from kvorum.member.server.repair.replace_db import (
    DAMAGED_TOO,
    DatabaseReplacer,
    NoDatabase,
    applied_index,
    is_older_than_snapshot,
    listed_peer_urls,
)
from kvorum.member.server.repair.startup_check import REJOIN_REQUEST

WAIT_SECONDS: Final = 20.0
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
    damage: Exception,
) -> None:
    """Repair the ``damage`` that ``open_member`` has raised, and call it again. It gets other
    settings if the member joins its cluster again.

    Raises DamagedDatabase or LostLog, with advice for the operator, if no repair is possible.
    """
    for _ in range(MAX_REPAIRS):
        lg.warn("a file is damaged", error=str(damage))
        repair = _Repair(config, http, damage, Manifest(Path(config.member_dir)))
        repaired = await repair.run()
        try:
            return await open_member(repaired)
        except (DamagedDatabase, *LOST_LOG) as error:
            damage = error
    raise damage


@dataclass(eq=False, repr=False)
class _Repair:
    """One attempt to repair ``damage``."""

    config: ServerConfig
    http: HttpClient
    damage: Exception
    manifest: Manifest
    _views: list[ClusterView] = field(default_factory=list)
    _removed: set[MemberID] = field(default_factory=set)
    _obstacles: dict[str, str] = field(default_factory=dict)
    """By URL: why that member has not helped."""
    _last_entries: dict[int, tuple[int, int]] = field(default_factory=dict)
    """By member ID: the term and index at the end of its log."""

    def __post_init__(self) -> None:
        self._request = Path(self.config.data_dir) / REJOIN_REQUEST
        self._deadline = asyncio.get_running_loop().time() + WAIT_SECONDS
        facts = self.manifest.facts
        # An operator's request overrides the ID in the old files, which may be another member's.
        is_requested = self._request.exists() and facts.fault != Fault.LOG_LOST
        self._former = 0 if is_requested else facts.member_id
        # The flags may list members that left long ago, or from which this one was split off.
        urls = self.config.other_urls if facts.peer_urls is None else facts.peer_urls
        requested = self._request.read_text().split() if self._request.exists() else []
        self._urls = list(dict.fromkeys(requested or urls))

    async def run(self) -> ServerConfig:
        """Return the settings for the next attempt to start."""
        # The manifest may be from the time when this member was alone.
        if self._former and not (self._urls or self.manifest.facts.was_forced):
            database = Path(self.config.snap_dir) / FILE_NAME
            self._urls = await asyncio.to_thread(listed_peer_urls, database, self._former)
        if isinstance(self.damage, DamagedDatabase):
            try:
                with closing(DatabaseReplacer(self.config, self.manifest)) as replacer:
                    if await self._replace_database(replacer):
                        return self.config
            except LOST_LOG as error:
                lost = RolledBackLog if isinstance(error, RolledBackLog) else LostLog
                self.damage = lost(f"{self.damage}; the log is damaged, too: {error}")
        if self._successor() is None and not isinstance(self.damage, DamagedDatabase):
            await self._replace_member()
        if (view := self._successor()) is None:
            kind = DamagedDatabase if isinstance(self.damage, DamagedDatabase) else LostLog
            await asyncio.gather(*map(self._ask_for_last_entry, self._views))
            explanation = await asyncio.to_thread(self._explain)
            raise kind(f"{self.damage}. {explanation}") from self.damage
        return await asyncio.to_thread(rejoin.prepare_to_join, self.config, view)

    async def _replace_database(self, replacer: DatabaseReplacer) -> bool:
        manifest, self._former = self.manifest, replacer.metadata.NodeID
        self._removed = replacer.removed_members()
        replacer.check_log()
        found = Fault.SUSPECT if isinstance(self.damage, SuspectDatabase) else Fault.DAMAGED
        if manifest.facts.fault in (Fault.NONE, Fault.DAMAGED):
            manifest.update(fault=found)
        candidates = list(self._urls)
        while True:
            await self._view_cluster()
            if self._successor() is not None:
                return False
            if (
                await self._fetch(replacer, candidates)
                or await asyncio.to_thread(replacer.rebuild)
                or await replacer.fetch_records(self.http, [view.url for view in self._views])
            ):
                fault = manifest.facts.fault
                manifest.update(fault=Fault.NONE, last_fault=fault, last_repair=time.time())
                return True
            if not candidates or not await self._wait():
                return False

    async def _fetch(self, replacer: DatabaseReplacer, candidates: list[str]) -> bool:
        """Try each running member in turn. Remove those from ``candidates`` that cannot help."""
        for url in [view.url for view in self._views if view.url in candidates]:
            try:
                await replacer.fetch(self.http, url)
            except NoDatabase as error:
                self._record_obstacle(url, error)
                if error.is_final:
                    candidates.remove(url)
            else:
                return True
        return False

    async def _replace_member(self) -> None:
        """Ask the other members to add a new member in this one's place."""
        # With this flag, the operator has asked to leave the cluster, not to join it again.
        if forces_new_cluster(self.config):
            await self._view_cluster()  # the advice depends on who else has the data
            return
        candidates = list(self._urls)
        while candidates:
            await self._view_cluster()
            if self._successor() is not None:
                return
            for view in self._views:
                if view.url in candidates and await self._request_replacement(view, candidates):
                    await self._view_cluster()
                    break
            if self._successor() is not None or not candidates or not await self._wait():
                return

    async def _request_replacement(self, view: ClusterView, candidates: list[str]) -> bool:
        """Return whether the member behind ``view`` has replaced this one."""
        try:
            if view.own is None:
                raise CannotReplace("it lists no member with this one's peer URLs")
            if self._former not in (0, view.own.id):
                raise CannotReplace("it lists another member with this one's peer URLs")
            rejoin.check_disk(self.config)
            if await rejoin.request_replacement(self.http, view):
                self._former = view.own.id
                return True
            candidates.remove(view.url)
            raise CannotReplace("it runs etcd, which cannot replace this member by itself")
        except CannotReplace as error:
            self._record_obstacle(view.url, error)
            return False

    async def _view_cluster(self) -> None:
        requests = [rejoin.view_cluster(self.config, self.http, url) for url in self._urls]
        cluster_id = self.manifest.facts.cluster_id if self._former else 0
        self._views = []
        for url, view in zip(self._urls, await asyncio.gather(*requests), strict=True):
            if view is None:
                self._record_obstacle(url, "it is not responding")
            elif cluster_id not in (0, view.cluster_id):
                self._record_obstacle(url, "it belongs to another cluster")
            elif any(member.id in self._removed for member in view.members):
                # It is behind, or --force-new-cluster has split this member off from it.
                self._record_obstacle(url, "it lists a member that has been removed")
            else:
                self._views.append(view)

    async def _ask_for_last_entry(self, view: ClusterView) -> None:
        peers = PeerClient(self.http, view.cluster_id)
        reply = await peers.request([view.url], f"{log_loss.PATH}{self._former:x}")
        if (witness := log_loss.parse_witness(reply)) is not None:
            self._last_entries[witness.member] = witness.last_term, witness.last_index

    def _successor(self) -> ClusterView | None:
        """Return a member list with a new member that is waiting in this one's place."""
        if forces_new_cluster(self.config):
            return None
        return next((view for view in self._views if view.has_successor(self._former)), None)

    def _record_obstacle(self, url: str, why: object) -> None:
        if self._obstacles.get(url) != str(why):
            self._obstacles[url] = str(why)
            lg.warn("another member cannot help with the repair", address=url, reason=str(why))

    async def _wait(self) -> bool:
        """Pause before the next attempt. Return false instead if the time is up."""
        if asyncio.get_running_loop().time() >= self._deadline:
            return False
        await asyncio.sleep(RETRY_SECONDS)
        return True

    def _explain(self) -> str:
        """Return why there was no repair, and what the operator can do. This blocks."""
        if forces_new_cluster(self.config) and self._views:
            return (
                "--force-new-cluster needs intact files. Other members are running, so start this"
                " one without the flag, or use the flag on one of them"
            )
        if self.manifest.facts.forked_from:
            loss = advice.accept_loss(self.config, self._assess_database(), has_peers=True)
            return f"{advice.FORKED} {loss}"
        obstacles = "; ".join(f"{url}: {why}" for url, why in self._obstacles.items())
        why = f"No other member could help ({obstacles}). " if obstacles else ""
        start_others = "If other members are down, start them, then start this member again."
        remains = self._assess_database()
        # Until the others have these records, they may be unable to change the members.
        if remains is advice.Remains.MOST_RECORDS and DAMAGED_TOO in obstacles:
            return why + advice.give_records(self.config)
        for view in self._views:
            for listed in view.members:
                if listed.id == self._former and listed != view.own:
                    return why + advice.correct_peer_urls(listed)
        for view in self._views:
            voters = [member for member in view.members if not member.is_learner]
            running_ids = {member.id for member in self._running(voters)}
            if len(running_ids) > len(voters) // 2:
                staying = [member for member in voters if member != view.own]
                # Otherwise, the cluster would allow the removal, but not the addition.
                if not quorum.healthy_to_add(staying, running_ids.__contains__):
                    why += f"{start_others} If they are permanently lost, remove them first. "
                return why + advice.replace_member(self.config, view)
        if remains is advice.Remains.MOST_RECORDS:
            start_others += f" {advice.copy_records(self.config)}"
        for view in self._views:
            # Even a learner has more than a backup.
            if running := self._running(sorted(view.members, key=lambda one: one.is_learner)):
                force = advice.force_new_cluster(self.config, view, self._most_recent(running))
                return f"{why}{start_others} {force}"
        loss = advice.accept_loss(self.config, remains, has_peers=bool(obstacles))
        if not obstacles and self.manifest.facts.peer_urls is None:
            return (
                "If the cluster has other members, list them in --initial-cluster, and start this"
                f" member again. Only if it has none, continue as follows. {loss}"
            )
        if not obstacles:
            return f"No other member has a copy. {loss}"
        return (
            f"{why}{start_others} Only if they are permanently lost, continue with this member"
            f" alone. {loss}"
        )

    def _most_recent(self, members: list[ClusterMember]) -> ClusterMember:
        """Return the member with the most up-to-date log (Raft paper, section 5.4.1), or the first
        one if that is unknown, as with etcd."""
        if any(member.id not in self._last_entries for member in members):
            return members[0]
        return max(members, key=lambda member: self._last_entries[member.id])

    def _running(self, members: list[ClusterMember]) -> list[ClusterMember]:
        urls = {view.url for view in self._views}
        return [member for member in members if not urls.isdisjoint(member.peer_urls)]

    def _assess_database(self) -> advice.Remains:
        database = Path(self.config.snap_dir) / FILE_NAME
        is_rolled_back = isinstance(self.damage, RolledBackLog)
        has_content = applied_index(database) > 0 or not pages.SUPPORTED
        can_replay = self.manifest.facts.can_replay(self.config.max_learners)
        if is_rolled_back and not self._urls and (has_content or can_replay):
            return advice.Remains.OLD_LOG
        if isinstance(self.damage, UnrelatedLog):
            return advice.Remains.NOTHING
        try:
            check_file(database, records=True)
        except CorruptError as error:
            is_partial = isinstance(error, CorruptRecords)
            return advice.Remains.MOST_RECORDS if is_partial else advice.Remains.NOTHING
        except OSError:
            return advice.Remains.NOTHING
        if isinstance(self.damage, SuspectDatabase):
            return advice.Remains.SUSPECT_RECORDS
        if isinstance(self.damage, DamagedDatabase) or not has_content:
            return advice.Remains.NOTHING
        fault = self.manifest.facts.fault
        if fault in (Fault.SUSPECT, Fault.DIVERGED):
            return advice.Remains.UNTRUSTED_DATABASE
        # If the log was rolled back, the database was, too, or the start would have noticed.
        if is_rolled_back or fault == Fault.LOG_LOST or is_older_than_snapshot(database):
            return advice.Remains.OLD_DATABASE
        return advice.Remains.DATABASE
