"""The lessor: all leases of a member, and when they expire. The store's index knows their keys.

Every member has all leases, because grants and revocations come from the log.
Only the *primary*, which is the leader's lessor, keeps track of time: it renews leases and reports
those that have expired. An expired lease is deleted when its revocation has gone through the log.
On the other members, leases never expire. Callers pass in the time, in seconds on a monotonic
clock.

Operations from the log (`Lessor.grant`, `revoke`, `checkpoint`) have the same effect on all
members, so they do not use a clock. Their consequences on the primary follow in
`Lessor.on_batch_applied`: new leases start to expire, and checkpoints are scheduled.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Final, NamedTuple

from kvorum._common import errors
from kvorum._common.metrics.definitions import LeaseMetrics
from kvorum._common.metrics.types import MetricRegistry
from kvorum._common.sorting import sort_in_batches
from kvorum._common.types import LeaseID
from kvorum._member.lease.checkpoint_codec import CheckpointEpoch, decode_checkpoint
from kvorum._member.lease.expiry_queue import LeaseDeadlineQueue
from kvorum._member.lease.record_codec import decode_record, encode_record, encode_record_key

MAX_TTL_SECONDS: Final = 9_000_000_000
"""etcd's longest lease, in seconds. In nanoseconds, it still fits into 64 bits."""

NO_LEASE: Final = LeaseID(0)


class NotPrimaryError(Exception):
    """Raised when this member is not the leader, so the request must go to the leader."""

    def __str__(self) -> str:
        return "not a primary lessor"


class LeaseExpiredError(Exception):
    """Raised when a lease has expired or is being revoked, but still exists."""


class CheckpointResetRequiredError(Exception):
    """Raised when a lease's last checkpoint must be reset to 0 through the log before a renewal.

    For example, suppose that a lease of 1000 s had 400 s left at its last checkpoint, and is
    renewed. If a new leader were elected now, it would give the lease only 400 s, although the
    client was told 1000. This does not depend on the feature gate, because another leader may have
    written the checkpoint.
    """


class TimeToLive(NamedTuple):
    """The remaining time of a lease, in whole seconds, rounded toward 0.

    ``ttl`` is the time left, which is negative if the lease has expired and is not revoked yet.
    ``granted`` is the full duration.
    """

    ttl: int
    granted: int


class LessorLimits(NamedTuple):
    """Limits for leases and their maintenance. Times are in seconds."""

    min_ttl: int = 2
    """The minimum duration of a lease: ceil(1.5 * the election timeout).

    A lease must survive a change of leader.
    """
    revoke_rate: int = 1000
    """How many leases can expire per second."""
    retry_interval: float = 7.0
    """If an expired lease still exists after this time, it is reported again.

    Its revocation may have been lost.
    """
    checkpoint_interval: float = 300.0
    """The time between two checkpoints of a lease.

    Leases with less time left than this have none.
    """
    checkpoint_batch: int = 1000
    """The maximum number of leases in one checkpoint."""


class Lease:
    """One lease. Times are in seconds.

    ``ttl`` is the full duration. ``remaining`` is the time left at the last checkpoint, 0 if there
    was none, or negative for one of Kvorum's own (``checkpoint_codec.py``). Only the primary uses
    ``expiry`` (when the lease expires) and ``queued_expiry`` (when the expiry queue checks it
    next). Invariant: until the lease has expired, ``queued_expiry`` is not after ``expiry``.
    """

    def __init__(self, id: LeaseID, ttl: int, remaining: int = 0) -> None:
        self.id = id
        self.ttl = ttl
        self.remaining = remaining
        self.expiry = math.inf
        self.queued_expiry = math.inf
        self.renewed = False  # since this member became the primary
        self.is_ending = False  # its revocation has begun, so it cannot be renewed
        self.has_pending_checkpoint = False  # proposed by this primary, but not applied yet

    def effective_ttl(self) -> int:
        """Return how many seconds the lease gets from a new primary."""
        return self.remaining if self.remaining > 0 else self.ttl

    def has_checkpoint(self) -> bool:
        return self.remaining != 0 or self.has_pending_checkpoint

    def is_renewable(self, now: float) -> bool:
        return self.expiry > now and not self.is_ending


class Lessor:
    """All leases of a member.

    Args:
        put: stores a record in the bucket ``lease``, given its key and value.
        delete: deletes the record with a given key.
        checkpoints: whether checkpoints become due while this member is the primary.
        persist: whether checkpoints are stored. This requires the feature gate
        LeaseCheckpointPersist, or a cluster version of at least 3.6.
    """

    def __init__(
        self,
        put: Callable[[bytes, bytes], None],
        delete: Callable[[bytes], None],
        *,
        limits: LessorLimits | None = None,
        checkpoints: bool = False,
        persist: Callable[[], bool] = lambda: True,
        metrics: LeaseMetrics | None = None,
    ) -> None:
        self.limits = limits or LessorLimits()
        self.primary = False
        self.on_extended: Callable[[Lease], None] | None = None
        """Called on the primary when a grant or a renewal has set a lease's expiry time."""
        self.logged_epoch: CheckpointEpoch | None = None
        """The last epoch in the log that this process has applied."""
        self.has_stray_checkpoint = False
        """Set if a checkpoint of this primary has reached a new lease with the same ID."""
        self._extended_until = 0.0  # when the extension from `promote` ends
        self._put = put
        self._delete = delete
        self._checkpoints_enabled = checkpoints
        self._should_persist = persist
        self._leases: dict[LeaseID, Lease] = {}
        self._expiries = LeaseDeadlineQueue()
        self._checkpoint_times = LeaseDeadlineQueue()
        """When the next checkpoint of each lease is due.

        Like `_expiries`, this is empty unless this member is the primary.
        """
        self._granted: list[Lease] = []
        """Leases that were granted since the last `on_batch_applied`, and have no expiry time
        yet."""
        self._checkpointed: list[Lease] = []
        """Leases with a checkpoint since the last `on_batch_applied`, whose next one must be
        scheduled."""
        self._metrics = metrics or LeaseMetrics(MetricRegistry())

    # Granting, revoking and renewing

    def grant(self, id: LeaseID, ttl: int) -> int:
        """Create a lease, and return its duration: ``ttl``, but at least the minimum.

        Raises:
            errors.LeaseNotFound: the ID is 0. The member that received the request must replace 0
            with an ID.
            errors.LeaseTTLTooLarge: ``ttl`` is more than `MAX_TTL_SECONDS`.
            errors.LeaseExist: the ID is already in use.
        """
        if not id:
            raise errors.LeaseNotFound
        if ttl > MAX_TTL_SECONDS:
            raise errors.LeaseTTLTooLarge
        if id in self._leases:
            raise errors.LeaseExist
        if ttl < self.limits.min_ttl:
            ttl = self.limits.min_ttl
        assert 0 < ttl <= MAX_TTL_SECONDS, (ttl, MAX_TTL_SECONDS)
        lease = self._leases[id] = Lease(id, ttl)
        self._put(encode_record_key(id), encode_record(id, ttl, 0))
        # There is no clock here. The lease starts to expire in `on_batch_applied`.
        if self.primary:
            self._granted.append(lease)
        self._metrics.granted.value += 1
        self._metrics.ttls.observe(ttl)
        return ttl

    def begin_revoke(self, id: LeaseID) -> None:
        """Stop renewing a lease, because its keys are about to be deleted. Raises
        errors.LeaseNotFound if it does not exist."""
        lease = self._leases.get(id)
        if lease is None:
            raise errors.LeaseNotFound
        lease.is_ending = True

    def revoke(self, id: LeaseID) -> None:
        """Delete a lease and its record. Raises errors.LeaseNotFound if it does not exist."""
        self.begin_revoke(id)
        del self._leases[id]
        self._expiries.discard(id)
        self._checkpoint_times.discard(id)
        self._delete(encode_record_key(id))
        self._metrics.revoked.value += 1

    def on_batch_applied(self, now: float) -> None:
        """On the primary, start the clock for the leases that were granted or checkpointed since
        the last call."""
        if self._granted or self._checkpointed:
            self._schedule_deadlines(now)

    def _schedule_deadlines(self, now: float) -> None:
        """Set the expiry times of new leases, and schedule the next checkpoints."""
        assert self.primary, "only the primary lets time pass"
        granted, self._granted = self._granted, []
        checkpointed, self._checkpointed = self._checkpointed, []
        for lease in granted:
            if self._leases.get(lease.id) is lease:  # otherwise, it has already been revoked
                lease.expiry = lease.queued_expiry = now + lease.ttl
                self._expiries.set(lease.id, lease.expiry)
                if self.on_extended is not None:
                    self.on_extended(lease)
        if self._checkpoints_enabled:
            for lease in (*granted, *checkpointed):
                if self._leases.get(lease.id) is lease:
                    self._schedule_checkpoint(lease, now)

    def renew(self, id: LeaseID, now: float) -> int:
        """Renew a lease for its full duration, and return that duration.

        Raises:
            NotPrimaryError: only the primary can renew leases.
            errors.LeaseNotFound: the lease does not exist.
            LeaseExpiredError: it is too late.
            CheckpointResetRequiredError: the lease has a checkpoint, which must be reset to 0
                first.
        """
        if not self.primary:
            raise NotPrimaryError
        lease = self._leases.get(id)
        if lease is None:
            raise errors.LeaseNotFound
        # The revocation of the lease may already be in the log. If this reported a successful
        # renewal, the client would lose the lease anyway.
        if not lease.is_renewable(now):
            raise LeaseExpiredError
        if lease.has_checkpoint():
            raise CheckpointResetRequiredError
        self._refresh_expiry(lease, now)
        assert lease.expiry > now, (lease.expiry, now)
        self._metrics.renewed.value += 1
        return lease.ttl

    def postpone_expiry(self, id: LeaseID, now: float) -> None:
        """Keep a lease alive while its renewal is pending. Ignores unknown and expired leases."""
        lease = self._leases.get(id)
        if self.primary and lease is not None and lease.is_renewable(now):
            self._refresh_expiry(lease, now)
            if self._checkpoints_enabled:
                # A checkpoint right behind the reset in the log would survive the renewal.
                self._schedule_checkpoint(lease, now)

    def _refresh_expiry(self, lease: Lease, now: float) -> None:
        """Set the new expiry time of a renewed lease."""
        ttl = lease.ttl
        expiry = now + ttl
        if now < self._extended_until:
            # Keep the extension, because the previous leader may still renew this lease.
            expiry = max(expiry, min(lease.expiry, self._extended_until + ttl))
        lease.expiry = expiry
        lease.renewed = True
        # The queue keeps the old time. It checks the lease at that time, and only then moves it to
        # its new time. A renewal therefore does not have to change the queue.
        if expiry < lease.queued_expiry:
            lease.queued_expiry = expiry
            self._expiries.set(lease.id, expiry)
        if self.on_extended is not None:
            self.on_extended(lease)

    def set_expiry(self, id: LeaseID, expiry: float) -> None:
        """Correct the expiry time of a lease, on a primary that knows better than `promote`."""
        assert self.primary, "only the primary lets time pass"
        lease = self._leases[id]
        lease.expiry = lease.queued_expiry = expiry
        self._expiries.set(id, expiry)

    # Reading

    def count_leases(self) -> int:
        return len(self._leases)

    def list_leases(self) -> list[Lease]:
        return list(self._leases.values())

    def has_lease(self, id: LeaseID) -> bool:
        return id in self._leases

    def get(self, id: LeaseID) -> Lease | None:
        return self._leases.get(id)

    def time_to_live(self, id: LeaseID, now: float) -> TimeToLive | None:
        """Return the remaining time of a lease, or None if it does not exist.

        Raises errors.LeaderChanged if this member is not the primary, because it does not know the
        time.
        """
        lease = self._leases.get(id)
        if lease is None:
            return None
        if not self.primary:
            raise errors.LeaderChanged
        return TimeToLive(int(lease.expiry - now), lease.ttl)

    def iter_id_batches(self, batch_size: int) -> Iterator[list[LeaseID]]:
        """Iterate over the IDs of all leases. As in etcd, the primary sorts them by remaining time.

        Other members sort them by ID. There may be hundreds of thousands, so this processes
        `batch_size` leases at a time, and some of the lists are empty. Leases can be added and
        removed in between. The result contains those that existed when the first list was created.
        """
        leases, primary = list(self._leases.values()), self.primary
        # Keeping a tuple for each lease would make the garbage collector block the event loop.
        sort_key = attrgetter("expiry", "id") if primary else attrgetter("id")
        pages = (leases[i : i + batch_size] for i in range(0, len(leases), batch_size))
        for batch in sort_in_batches(pages, batch_size, sort_key):
            yield [lease.id for lease in batch]

    # The role of the primary

    def promote(self, now: float, extend: float) -> None:
        """Become the primary, at the time ``now``.

        Every lease gets the time left at its last checkpoint, or otherwise its full duration.
        Kvorum's own checkpoints count only after `resume_checkpoints`.
        ``extend``, which is the election timeout, is added to this because leases could not be
        renewed for a while, and because the previous leader may still be renewing them.
        """
        self.primary = True
        self._extended_until = now + extend
        # All leases get their times here.
        self._granted.clear()
        self._checkpointed.clear()
        for lease in self._leases.values():
            lease.expiry = now + extend + lease.effective_ttl()
            lease.renewed = lease.has_pending_checkpoint = False
        if len(self._leases) >= self.limits.revoke_rate:
            self._spread_expiries(now, extend)
        deadlines = {}
        for lease in self._leases.values():
            deadlines[lease.id] = lease.queued_expiry = lease.expiry
        self._expiries.reset(deadlines)
        assert len(self._expiries) == len(self._leases), (len(self._expiries), len(self._leases))
        self._checkpoint_times.reset()
        if self._checkpoints_enabled:
            for lease in self._leases.values():
                self._schedule_checkpoint(lease, now)

    def _spread_expiries(self, now: float, extend: float) -> None:
        """Prevent many leases from expiring at the same time after a change of leader.

        Up to three quarters of the revoke rate can expire within a window of one second. Further
        leases are delayed in proportion to the number before them, and the window grows
        accordingly. This is etcd's rule, so that a mixed cluster handles leases consistently.
        """
        per_second = 3 * self.limits.revoke_rate // 4
        assert per_second > 0, self.limits.revoke_rate
        leases = sorted(self._leases.values(), key=attrgetter("expiry"))
        window_start = leases[0].expiry
        window_end = window_start + 1.0
        in_window = 0
        for lease in leases:
            # This lease is far enough from the previous ones, so it starts a new window.
            if lease.expiry > window_end:
                window_start = lease.expiry
                window_end = window_start + 1.0
                in_window = 1
                continue
            in_window += 1
            if in_window > per_second:
                delay = in_window / per_second - (lease.expiry - window_start)
                window_end = window_start + delay
                lease.expiry = now + extend + delay + lease.effective_ttl()

    def demote(self) -> None:
        """Stop being the primary. Leases no longer expire here."""
        self.primary = False
        self._granted.clear()
        self._checkpointed.clear()
        self._expiries.reset()
        self._checkpoint_times.reset()

    def take_expired(self, now: float, limit: int = 500) -> list[LeaseID]:
        """Return the IDs of expired leases, at most ``limit``. The caller must revoke them.

        If a lease still exists after the retry interval, it is returned again. The result is empty
        unless this member is the primary.
        """
        expired: list[LeaseID] = []
        while len(expired) < limit:
            id = self._expiries.pop_due(now)
            if id is None:
                break
            lease = self._leases[id]
            # After a renewal, the old time remains in the queue (see `_refresh_expiry`).
            renewed = lease.expiry > now
            lease.queued_expiry = lease.expiry if renewed else now + self.limits.retry_interval
            assert renewed or lease.queued_expiry > now, (lease.queued_expiry, now)
            self._expiries.set(id, lease.queued_expiry)
            if not renewed:
                expired.append(id)
        return expired

    # Checkpoints

    def _schedule_checkpoint(self, lease: Lease, now: float) -> None:
        """Schedule the next checkpoint of a lease, if it has more than one interval left."""
        interval = self.limits.checkpoint_interval
        if lease.effective_ttl() > interval:
            self._checkpoint_times.set(lease.id, now + interval)

    def resume_checkpoints(self, epoch: int) -> bool:
        """Take back the time that `promote` gave leases beyond their checkpoints of this epoch.
        Return whether there are any such checkpoints."""
        has_checkpoints = False
        for lease in self._leases.values():
            if lease.remaining >= 0:
                continue
            lease_epoch, seconds = decode_checkpoint(lease.remaining)
            if lease_epoch == epoch:
                has_checkpoints = True
                if not lease.renewed:
                    self.set_expiry(lease.id, min(lease.expiry, self._extended_until + seconds))
        return has_checkpoints

    def take_due_checkpoints(self, now: float) -> list[tuple[LeaseID, int]]:
        """Return the leases that need a checkpoint now, with their remaining seconds, rounded up.

        The caller proposes them as a single checkpoint. A lease is due again one interval after its
        checkpoint was applied. The result is empty unless this member is the primary.
        """
        due: list[tuple[LeaseID, int]] = []
        while len(due) < self.limits.checkpoint_batch:
            id = self._checkpoint_times.pop_due(now)
            if id is None:
                break
            lease = self._leases[id]
            remaining = math.ceil(lease.expiry - now)
            # Just renewed, so no checkpoint is needed for another interval.
            if remaining >= lease.ttl:
                self._schedule_checkpoint(lease, now)
            elif remaining > 0:
                lease.has_pending_checkpoint = True
                due.append((id, remaining))
        return due

    def checkpoint(self, id: LeaseID, remaining: int) -> None:
        """Apply a checkpoint: the lease has ``remaining`` seconds left, or its full duration if
        this is 0.

        A future primary will use this value. Checkpoints of unknown leases are ignored, because the
        lease may have been revoked in the meantime.
        """
        lease = self._leases.get(id)
        if lease is None:
            if id == NO_LEASE and remaining < 0:
                self.logged_epoch = CheckpointEpoch(*decode_checkpoint(remaining))
            return
        if self.primary and remaining < 0 and not lease.has_pending_checkpoint:
            self.has_stray_checkpoint = True
        # Kvorum's own checkpoint must not return after a restart, even after a downgrade to 3.5.
        should_persist = lease.remaining < 0 or self._should_persist()
        lease.remaining = remaining
        lease.has_pending_checkpoint = False
        if should_persist:
            self._put(encode_record_key(id), encode_record(id, lease.ttl, remaining))
        if self.primary:
            self._checkpointed.append(lease)

    # Restart

    def restore(self, records: Iterable[bytes]) -> None:
        """Replace all leases with the stored ``records``, and stop being the primary.

        Raises google.protobuf.message.DecodeError if a record is invalid.
        """
        self.demote()
        self._leases = {}
        for value in records:
            id, ttl, remaining = decode_record(value)
            self._leases[id] = Lease(id, max(ttl, self.limits.min_ttl), remaining)
