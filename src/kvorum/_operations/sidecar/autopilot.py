"""The autopilot's control loop: observe the cluster, decide, and act.

The rules are in `kvorum._operations.sidecar.insight.rules.autopilot`. The server process collects
the reports and carries out the actions (`kvorum._member.server.autopilot`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvorum._common.errors import EtcdError
from kvorum._common.supervision import log_failure
from kvorum._common.types import RevKey
from kvorum._member.ipc import to_server
from kvorum._member.mvcc.revision import is_tombstone, main_revision, rev_lower_bound
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.prefix_sizes import estimate_size_on_disk
from kvorum._operations.sidecar.insight.rules import autopilot as rules
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.sidecar_context import ServerProcessClient, StoreProvider
from kvorum._wire.pb import insightpb as pb

IDLE_INTERVAL_SECONDS: Final = 5.0
"""The longest time between two observations."""
MIN_INTERVAL_SECONDS: Final = 0.02
"""The time to the next observation after progress. It grows while nothing changes."""
BACKOFF_FACTOR: Final = 1.5
RECORDS_PER_STEP: Final = 1000
"""Number of records to measure before the sidecar's other work can run."""
STEPS_PER_OBSERVATION: Final = 50
"""Limits a measurement to a fraction of a second, so that the observation is still recent."""


class HistoryScan:
    """Adds up the bytes that a compaction would free, from the last one at ``compacted`` on. Each
    record makes the previous version of its key obsolete. Sampling would be cheaper, but would miss
    the one revision that has deleted most of the keys."""

    def __init__(self, compacted: int) -> None:
        self.compacted = self.revision = compacted
        self.freed = 0
        """Bytes that a compaction at ``revision`` would free."""
        self._position = rev_lower_bound(compacted)
        self.tombstone_bytes = 0  # a compaction keeps the tombstones of its own revision

    def advance(self, store: StoreReader, limit: int, wanted_bytes: int) -> bool:
        """Measure some more records. Return whether the scan has reached the revision ``limit``, or
        has found ``wanted_bytes``."""
        revs = store.reader.list_committed_revisions(self._position, RECORDS_PER_STEP)
        for rev in revs:
            if self.freed >= wanted_bytes or main_revision(rev) > limit:
                return True
            self._add_record(store, RevKey(rev))
        return len(revs) < RECORDS_PER_STEP

    def _add_record(self, store: StoreReader, rev: RevKey) -> None:
        if main_revision(rev) > self.revision:
            self.freed += self.tombstone_bytes
            self.revision, self.tombstone_bytes = main_revision(rev), 0
        if self.revision > self.compacted:
            self.freed += _get_record_bytes(store, store.index.previous_revision(rev))
        if is_tombstone(rev):
            self.tombstone_bytes += _get_record_bytes(store, rev)
        self._position = rev + b"\0"


def _get_record_bytes(store: StoreReader, rev: RevKey | None) -> int:
    size = store.reader.get_stored_size(rev) if rev else None
    return estimate_size_on_disk(size) if size else 0


class Autopilot:
    """Runs in every member's sidecar, but sleeps unless that member leads. ``release_files`` lets
    the server reuse the pages that were read."""

    def __init__(
        self, server: ServerProcessClient, files: StoreProvider, release_files: Callable[[], None]
    ) -> None:
        self._server = server
        self._files = files
        self._release_files = release_files
        self._permitted_scan, self._full_scan = HistoryScan(0), HistoryScan(0)

    async def run(self) -> None:
        """Run until canceled. Failures are retried."""
        delay = MIN_INTERVAL_SECONDS
        while True:
            try:
                delay = await self._run_step(delay)
            except Exception as error:
                # The server returns errors whenever it has no quorum or is stopping.
                if not isinstance(error, EtcdError):
                    log_failure(error, what="autopilot")
                await asyncio.sleep(IDLE_INTERVAL_SECONDS)

    async def _run_step(self, delay: float) -> float:
        """Take at most one action after ``delay`` seconds, and return the next delay."""
        data = await self._server.request(to_server.AUTOPILOT_OBSERVE, delay)
        cluster = ClusterState(list(pb.MembersResponse.FromString(data).members), now=0)
        history = await self._add_history_estimate(cluster)
        decision = rules.decide(cluster)
        is_blocked = decision.obstacle and rules.is_space_needed(cluster)
        self._server.notify(
            to_server.AUTOPILOT_PUBLISH,
            b"" if history is None else history.SerializeToString(),
            f"The database is filling up. {decision.describe()}" if is_blocked else "",
        )
        action = decision.action
        if action is not None and await self._server.request(to_server.AUTOPILOT_EXECUTE, *action):
            return MIN_INTERVAL_SECONDS
        if history is not None and not history.complete:
            return MIN_INTERVAL_SECONDS
        return min(BACKOFF_FACTOR * delay, IDLE_INTERVAL_SECONDS)

    async def _add_history_estimate(self, cluster: ClusterState) -> pb.HistoryEstimate | None:
        """If a compaction is needed, measure the history and add it to the leader's report."""
        leader, excess = cluster.leader, rules.get_excess_bytes(cluster)
        if not (leader and excess) or leader.autopilot.busy or rules.find_safety_obstacle(cluster):
            return None
        limit = max(leader.compacted, rules.get_compaction_limit(cluster))
        try:
            history = await self._measure_history(leader.compacted, limit, excess)
        finally:
            self._release_files()
        leader.autopilot.history.CopyFrom(history)
        return history

    async def _measure_history(self, compacted: int, limit: int, excess: int) -> pb.HistoryEstimate:
        if self._permitted_scan.compacted != compacted or self._permitted_scan.revision > limit:
            self._permitted_scan = HistoryScan(compacted)
        if self._full_scan.compacted != compacted:
            self._full_scan = HistoryScan(compacted)
        permitted, full = self._permitted_scan, self._full_scan
        for _ in range(STEPS_PER_OBSERVATION):
            store = await self._files.get_recent_store()
            # If too little may be compacted, the rest of the history shows whether waiting helps.
            is_complete = permitted.advance(store, limit, excess) and (
                permitted.freed >= excess or full.advance(store, store.rev, excess)
            )
            if is_complete:
                break
            await asyncio.sleep(0)
        return pb.HistoryEstimate(
            complete=is_complete,
            compacted=compacted,
            revision=permitted.revision,
            freed=permitted.freed,
            total=max(permitted.freed, full.freed),
            tombstones=full.tombstone_bytes,
        )
