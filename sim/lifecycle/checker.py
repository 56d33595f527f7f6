"""Checks that there is one serving cluster, which loses no write, and whose revision only grows.

The guide lists the exceptions, and `Checker` accepts no others. It decides from what has really
happened whether one applies, not from what the nodes believe.
"""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path
from typing import Final

from kvorum._hosting.autocluster.bootstrap_protocol import (
    PersistentNodeState,
    get_directory_id,
    is_successor,
)
from sim.lifecycle.archive import Archive
from sim.lifecycle.world import Log, MemberData, Process, Volume, World

_GUIDE: Final = Path(__file__).parents[2] / "docs" / "operations" / "instances.md"
_MAX_WRITES_BESIDE_SUCCESSOR: Final = 25
"""There is one write per second, and a member that serves contacts the others every ten."""
TWO_CLUSTERS, LOST_WRITES, LOWER_REVISIONS = "two clusters", "lost writes", "lower revisions"


def read_exceptions() -> dict[str, set[str]]:
    """Return what each exception in the guide can cause."""
    section = _GUIDE.read_text().partition("## What is guaranteed")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| \*\*(.+?)\.\*\*.*\| (.+) \|$", section, re.MULTILINE)
    return {name.lower(): set(effects.split(", ")) for name, effects in rows}


EXCEPTIONS: Final = read_exceptions()


class Checker:
    """Its methods raise AssertionError."""

    def __init__(self, world: World, archive: Archive) -> None:
        self._world, self._archive = world, archive
        self.exceptions: set[str] = set()
        """Those that have applied in this run."""
        self.is_void = False
        """Whether a copy or a rollback has broken Raft's assumptions, so no advice has to work."""
        self.latest: dict[int, Log] = {}
        """What each cluster has committed, in the order of their creation."""
        self._founded_with: dict[int, tuple[Log, str]] = {}
        self._tokens: list[str] = []
        """Those of all clusters, in the order of their creation."""
        self._uninformed: set[Process] = set()
        """Members that have started while they could not have known of a newer cluster."""
        self._writes_beside_successor = Counter[Process]()
        self._acknowledged = self._given_up = self._highest_revision = 0

    def _allow(self, exception: str, *effects: str) -> None:
        assert EXCEPTIONS[exception].issuperset(effects), f"{exception} has caused {effects}"
        self.exceptions.add(exception)

    def _require(self, condition: object, problem: str) -> None:
        if not condition:
            assert self.exceptions & {"a copy", "a rollback"}, problem
            self.is_void = True

    def on_save_state(self, volume: Volume, state: PersistentNodeState) -> None:
        old, process = volume.state, self._world.process
        own_name = f"{process.machine.name}:2379"
        if old and old.address == own_name and process.machine.name in process.options.instances:
            is_kept = state.address == own_name or len(process.options.instances) == 1
            assert is_kept, f"{own_name} has renamed itself to {state.address}"
        if old and old.proposal and state.cluster == old.proposal.token not in self._tokens:
            self._tokens.append(state.cluster)
            assert old.proposal.backup or not old.cluster, "an empty cluster replaces a known one"
            # A backup may have arrived since the last listing.
            created = [cluster.created for cluster in self._archive.clusters.values()]
            has_backups = any(time < self._world.now - 10 for time in created)
            assert old.proposal.backup or not has_backups, "an empty cluster ignores the backups"
            assert process.options.create, "a cluster was created with create=False"
        if state.proposal and not (old and old.proposal):
            data = volume.data or volume.discarded
            assert data is None, "an instance with data has prepared"
            known = volume.known.members if state.cluster else ()
            needed = {*dict(state.proposal.nodes), *(one.address for one in known)}
            responding = {one.node.address for one in (process, *process.seen) if one.node}
            assert needed <= responding, "a silent instance was taken for an empty one"

    def on_founding(self, data: MemberData, password_hash: str, archived: int | None) -> None:
        """``archived`` has the writes that were in the archive, or is None for an empty cluster."""
        first = self._founded_with.setdefault(data.cluster, (data.log, password_hash))
        assert first == (data.log, password_hash), "the founding members have different data"
        if data.cluster in self.latest:
            return
        state = self._world.process.machine.volume.state
        if state and state.cluster != self._tokens[-1]:  # its volume has returned late
            self._allow("an old cluster", LOST_WRITES, LOWER_REVISIONS)
            self.latest = {data.cluster: data.log} | self.latest
            return
        missing = self._acknowledged & ~data.log.writes & ~self._given_up
        if archived is not None:
            self._require(not missing & archived, "a restore has lost writes that were archived")
            self._allow("a restore", LOST_WRITES)
            self._check_first_revision(data)
        elif self.latest:
            self._allow("a fresh start", LOST_WRITES, LOWER_REVISIONS)
            self._highest_revision = 0
        self.latest[data.cluster] = data.log

    def on_recovery(self, survivor: MemberData, data: MemberData, *, was_serving: bool) -> None:
        self._require(not was_serving, "a cluster was recovered while it was serving")
        for other in self._world.process.seen:
            volume = other.machine.volume
            if volume.data and volume.data.has_wal and volume.data.cluster == survivor.cluster:
                is_newer = volume.data.log.last_index > survivor.log.last_index
                is_refusing = other.node and other.node.runtime.start_problem
                self._require(is_refusing or not is_newer, "a recovery has ignored a newer log")
        self._allow("a recovery", LOST_WRITES)
        self._tokens.append(data.recovered_as)
        self._given_up |= self._acknowledged & ~data.log.writes
        if survivor.cluster != next(reversed(self.latest)):
            self._allow("an old cluster", LOWER_REVISIONS)
        self._check_first_revision(data)
        self.latest[data.cluster] = data.log

    def _check_first_revision(self, data: MemberData) -> None:
        is_higher = data.log.revision > self._highest_revision
        self._require(is_higher or "an old cluster" in self.exceptions, "revisions are used again")

    def on_choice(self, chosen: Log) -> None:
        self._allow("a choice", LOST_WRITES)
        self._given_up |= self._acknowledged & ~chosen.writes

    def on_discard(self, volume: Volume) -> None:
        """No exception allows this, because nothing can be committed without the only voter."""
        data, is_current = volume.data, not (volume.is_copy or volume.is_rolled_back)
        if data and data.has_wal and is_current:
            assert data.log.voters != {data.member}, "the only member has given up its data"

    def on_member_start(self, process: Process) -> None:
        volume, seen = process.machine.volume, process.seen
        assert volume.state is not None
        directory = get_directory_id(volume.state.name)
        for other in seen:
            assert other.node is not None
            assert get_directory_id(other.node.state.name) != directory, (
                "a member has started beside its duplicate"
            )
        if volume.is_copy:
            self._allow("a copy", TWO_CLUSTERS, LOST_WRITES, LOWER_REVISIONS)
        if volume.is_rolled_back:
            self._allow("a rollback", TWO_CLUSTERS, LOST_WRITES, LOWER_REVISIONS)
        order, served = list(self.latest), set(seen.values())
        cluster = volume.data.cluster if volume.data else 0
        if (
            cluster not in order
            or cluster in served
            or served.isdisjoint(order[order.index(cluster) :])
        ):
            self._uninformed.add(process)

    def on_commit(self, process: Process, cluster: int, before: Log, after: Log) -> None:
        self._require(before == self.latest[cluster], "a cluster has lost committed entries")
        self.latest[cluster] = after
        if after.writes == before.writes:
            return
        if cluster != next(reversed(self.latest)):
            self._require(process in self._uninformed, "a cluster serves beside its successor")
            writes = self._writes_beside_successor
            writes[process] = writes[process] + 1 if self._can_reach_successor(process) else 0
            assert writes[process] < _MAX_WRITES_BESIDE_SUCCESSOR, "it ignores its successor"
            self._allow("an old cluster", TWO_CLUSTERS, LOST_WRITES, LOWER_REVISIONS)
        self._acknowledged |= after.writes
        self._highest_revision = max(self._highest_revision, after.revision)

    def _can_reach_successor(self, process: Process) -> bool:
        assert process.node is not None
        view = process.node.runtime.view
        others = (self._world.connect_verified(process, address) for address in view)
        tokens = (other.node.state.cluster for other in others if other and other.node)
        return any(is_successor(token, process.node.state.cluster) for token in tokens)
