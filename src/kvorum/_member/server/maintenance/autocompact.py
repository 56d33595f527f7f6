"""Automatic compaction (``--auto-compaction-mode`` and ``--auto-compaction-retention``).

There are two policies, as in etcd. A policy periodically receives the time and the current
revision, and returns a revision when it is time to compact.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from kvorum._common import errors
from kvorum._common.log import get_logger
from kvorum._common.types import Revision
from kvorum._member.mvcc.store import Store
from kvorum._member.server.consensus.proposer import CallbackCaller, Proposer
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._wire.pb import etcdserverpb as pb

HOUR_SECONDS: Final = 3600.0
REVISION_INTERVAL_SECONDS: Final = 300.0
"""Seconds between two calls of `RevisionCompactionPolicy.get_due_revision`, as in etcd."""
_SAMPLES_PER_PERIOD: Final = 10
"""Number of revisions that `PeriodicCompactionPolicy` records per period, or per hour if the period
is longer than an hour."""

lg = get_logger()


class CompactionPolicy(Protocol):
    """Decides when to compact, and at which revision. All times are seconds on the same clock,
    since any starting point."""

    interval: float
    """Seconds between two calls of `get_due_revision`."""

    def get_due_revision(self, now: float, current: Revision) -> Revision | None:
        """Return the revision at which to compact now, or None."""

    def record_compaction(self, now: float, revision: Revision) -> None:
        """Record that the compaction at this revision has succeeded, or that the store was already
        compacted there."""


class PeriodicCompactionPolicy:
    """Keeps the history of the last ``period`` seconds.

    It periodically records the current revision. The oldest recorded revision is about one period
    old, and this is where the store is compacted. There is no compaction during the first period.

    Example: for 24 hours, it records a revision every 6 minutes, and after the first day it
    compacts every hour. For 30 minutes, it records one every 3 minutes, and compacts every half
    hour.
    """

    def __init__(self, period: float, now: float, current: Revision) -> None:
        assert period > 0, period
        self.interval = min(period, HOUR_SECONDS) / _SAMPLES_PER_PERIOD
        self._period = period
        # Oldest first.
        self._revisions: deque[Revision] = deque(maxlen=int(period / self.interval) + 1)
        self._wait = period  # seconds from the last success to the next compaction
        self._last_success = now
        self._last_compacted: Revision | None = None
        self._revisions.append(current)

    def get_due_revision(self, now: float, current: Revision) -> Revision | None:
        oldest = self._revisions[0]
        self._revisions.append(current)
        # Allow a tolerance of half an interval, so that a timer that fires slightly early does not
        # delay the compaction by a whole interval.
        is_early = now - self._last_success < self._wait - self.interval / 2
        # Without new revisions, there is nothing to compact.
        if is_early or oldest == self._last_compacted:
            return None
        # Only the first compaction has to wait for a whole period.
        self._wait = min(self._period, HOUR_SECONDS)
        return oldest

    def record_compaction(self, now: float, revision: Revision) -> None:
        self._last_compacted = revision
        self._last_success = now


class RevisionCompactionPolicy:
    """Keeps the last ``retention`` revisions, and compacts every five minutes."""

    interval = REVISION_INTERVAL_SECONDS

    def __init__(self, retention: int) -> None:
        assert retention > 0, retention
        self._retention = retention
        self._last_compacted = Revision(0)

    def get_due_revision(self, now: float, current: Revision) -> Revision | None:
        revision = Revision(current - self._retention)
        return revision if revision > 0 and revision != self._last_compacted else None

    def record_compaction(self, now: float, revision: Revision) -> None:
        self._last_compacted = revision


@dataclass(eq=False, repr=False)
class AutoCompactor:
    """Proposes the compactions that the policy requests, if this member leads.

    ``mode`` is the value of ``--auto-compaction-mode``. Nothing is compacted until `set_retention`
    is called.
    """

    mode: str
    store: Store
    raft: RaftNode
    proposer: Proposer
    clock: Callable[[], float]
    call_later: Callable[[float, Callable[[], None]], None]

    def __post_init__(self) -> None:
        self._policy: CompactionPolicy | None = None

    def set_retention(self, retention: float) -> None:
        """Start over with another retention: see `make_compaction_policy`. The policy starts at the
        current revision, because the age of older revisions is unknown."""
        self._policy = make_compaction_policy(self.mode, retention, self.clock(), self.store.rev)
        if self._policy is not None:
            self.call_later(self._policy.interval, partial(self._on_timer, self._policy))

    def _on_timer(self, policy: CompactionPolicy) -> None:
        if policy is self._policy:
            self.call_later(policy.interval, partial(self._on_timer, policy))
            self._compact_if_due(policy)

    def _compact_if_due(self, policy: CompactionPolicy) -> None:
        """Propose a compaction if the policy requests one."""
        # Followers also call their policy, so that it knows the old revisions if this member is
        # elected.
        revision = policy.get_due_revision(self.clock(), self.store.rev)
        if revision is None or not self.raft.is_leader:
            return
        lg.info(f"starting auto {self.mode} compaction", revision=revision)
        request = pb.CompactionRequest(revision=revision)
        caller = CallbackCaller(partial(self._on_compaction_done, policy, revision))
        self.proposer.propose("compaction", request, caller)

    def _on_compaction_done(self, policy: CompactionPolicy, revision: Revision, error: str) -> None:
        # Another client may have compacted at this or a later revision, which is just as good.
        if error and error != errors.Compacted.message:
            lg.warn(f"failed auto {self.mode} compaction", revision=revision, error=error)
            return
        policy.record_compaction(self.clock(), revision)
        lg.info(f"completed auto {self.mode} compaction", revision=revision)


def make_compaction_policy(
    mode: str, retention: float, now: float, current: Revision
) -> CompactionPolicy | None:
    """Return the policy for ``--auto-compaction-mode``. ``retention`` is a number of revisions in
    the mode "revision", and otherwise a number of seconds. 0 disables automatic compaction, and
    returns None."""
    if not retention:
        return None
    if mode == "revision":
        return RevisionCompactionPolicy(int(retention))
    return PeriodicCompactionPolicy(retention, now, current)
