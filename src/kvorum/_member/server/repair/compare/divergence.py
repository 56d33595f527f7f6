"""Acts on the comparisons of members: the frequent ones of `peer_comparison`, and those of scrubs.

A member that differs from the majority stops, and replaces its database. If no majority shows who
is right, the members reject requests for keys, and raise the CORRUPT alarm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.types import MemberID
from kvorum._member.membership import RaftCluster
from kvorum._member.server.errors import DivergedDatabaseError
from kvorum._member.server.repair.compare.majority_vote import (
    ComparisonOutcome,
    ComparisonResult,
)
from kvorum._member.server.repair.compare.peer_comparison import PeerComparator
from kvorum._member.server.repair.health import DataHealth, HealthEvent

CONFIRM_DELAY_SECONDS: Final = 0.1
"""A difference is confirmed by a second comparison after this long, in which all members have the
same checkpoint."""
ALARM_AFTER_SECONDS: Final = 4.0
"""How long a dispute may last before the alarm is raised. A slow member may still decide it."""

_Outcome = ComparisonOutcome
_UNKNOWN_RESULT: Final = ComparisonResult(_Outcome.UNKNOWN)

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class DivergenceMonitor:
    """Keeps the latest result of each kind of comparison. ``last_agreed_at`` is the Unix time at
    which a majority of the voters last had this member's data, and no member differed."""

    comparator: PeerComparator
    cluster: RaftCluster
    health: DataHealth
    request_scrub: Callable[[], None]
    raise_alarm: Callable[[], None]
    unix_time: Callable[[], float]

    def __post_init__(self) -> None:
        self.last_agreed_at = 0.0
        self._manifest = self.health.manifest
        self._loop = asyncio.get_running_loop()
        self._checkpoint_result = self._scrub_result = _UNKNOWN_RESULT
        self._disputed_since: float | None = None
        self._is_dispute_resumed = False

    def resume_dispute(self) -> None:
        """Continue the dispute of the last run, if any, until a new comparison decides it."""
        manifest_data = self._manifest.data
        if ids := [*(manifest_data.disputed_with or ()), *(manifest_data.forked_from or ())]:
            differing = frozenset(map(MemberID, ids))
            self._scrub_result = ComparisonResult(_Outcome.DISPUTED, differing)
            self._is_dispute_resumed = True
            self.update_health()
            self.request_scrub()

    @property
    def is_undisputed(self) -> bool:
        """Whether the last comparison of checkpoints has shown no difference."""
        return not self._checkpoint_result.differing

    def get_outliers(self) -> frozenset[MemberID]:
        """Return the members whose data differs from that of the majority."""
        return self._get_differing(_Outcome.AGREED)

    def _get_differing(self, outcome: ComparisonOutcome) -> frozenset[MemberID]:
        results = self._checkpoint_result, self._scrub_result
        differing = [result.differing for result in results if result.outcome is outcome]
        return frozenset(self.cluster.members).intersection(frozenset().union(*differing))

    async def compare_checkpoints(self) -> None:
        """Compare the members once. Raises DivergedDatabaseError."""
        result = await self.comparator.compare()
        if result.outcome in (_Outcome.OUTVOTED, _Outcome.DISPUTED):
            await asyncio.sleep(CONFIRM_DELAY_SECONDS)
            result = await self.comparator.compare()
        previous, self._checkpoint_result = self._checkpoint_result, result
        if result.is_unanimous and not previous.is_unanimous and self._manifest.data.is_copy:
            self.request_scrub()  # a scrub can now confirm the copied data
        self._handle_result(previous, result)
        forked = sorted(self.comparator.forked) or None
        if forked != self._manifest.data.forked_from:
            with suppress(OSError):  # the other side remembers it, too
                await run_in_thread_to_completion(self._manifest.update, forked_from=forked)

    async def on_scrub_result(self, result: ComparisonResult) -> None:
        """Handle a scrub's comparison. Raises DivergedDatabaseError, OSError."""
        if result.outcome is _Outcome.UNKNOWN:
            return  # only a conclusive result ends a dispute
        previous, self._scrub_result, self._is_dispute_resumed = self._scrub_result, result, False
        self._handle_result(previous, result)
        ids = sorted(result.differing) if result.outcome is _Outcome.DISPUTED else None
        await run_in_thread_to_completion(self._manifest.update, disputed_with=ids)

    def _handle_result(self, previous: ComparisonResult, result: ComparisonResult) -> None:
        members = self.cluster.members
        names = ", ".join(members[id].name for id in sorted(result.differing) if id in members)
        # After a fork, this member may be the only one with some acknowledged writes.
        if result.outcome is _Outcome.OUTVOTED and not self.comparator.forked:
            raise DivergedDatabaseError(
                f"this member's data differs from that of the majority ({names})"
            )
        has_majority = result.outcome is _Outcome.AGREED
        if result.differing and result[:2] != previous[:2]:
            lg.error("other members have different data", members=names, has_majority=has_majority)
        if result.outcome is _Outcome.DISPUTED is not self._scrub_result.outcome:
            self.request_scrub()  # etcd members only take part in a scrub
        self.update_health()
        if has_majority and not self.get_outliers() and self._disputed_since is None:
            self.last_agreed_at = self.unix_time()
        self._raise_alarm_if_due()

    def update_health(self) -> None:
        """Begin or end a dispute. Also call this when the members have changed."""
        if not self._get_differing(_Outcome.DISPUTED):
            self._disputed_since = None
            self.health.handle(HealthEvent.DISPUTE_ENDED)
        elif self._disputed_since is None:
            self._disputed_since = self._loop.time()
            self.health.handle(HealthEvent.DISPUTE_BEGAN)

    def _raise_alarm_if_due(self) -> None:
        since = self._disputed_since
        if since is None or self._loop.time() - since < ALARM_AFTER_SECONDS:
            return
        if self._is_dispute_resumed and self._checkpoint_result.outcome is not _Outcome.DISPUTED:
            return  # it may have ended while this member was down
        # A learner that cannot be confirmed only stops itself.
        if not self.cluster.is_learner():
            self.raise_alarm()
