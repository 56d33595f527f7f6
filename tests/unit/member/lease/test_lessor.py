"""Tests for the lease lifecycle, from grant to revocation, on primary and non-primary lessors."""

from __future__ import annotations

import pytest

from harness.flatten_chunks import flatten_chunks
from harness.lessor_helpers import (
    apply_lease_checkpoint,
    apply_lease_grant,
)
from kvorum._common import errors
from kvorum._common.types import LeaseID
from kvorum._member.lease.lessor import (
    MAX_TTL_SECONDS,
    CheckpointResetRequiredError,
    LeaseExpiredError,
    Lessor,
    LessorLimits,
)
from kvorum._member.lease.record_codec import decode_record, encode_record_key

A, B, C = LeaseID(10), LeaseID(20), LeaseID(30)
UNKNOWN_LEASE = LeaseID(99)


class FakeLeaseBucket(dict[bytes, bytes]):
    """An in-memory ``lease`` bucket for a lessor to write to."""

    def make_lessor(self, *, promoted_at: float | None = None, **options: object) -> Lessor:
        lessor = Lessor(self.__setitem__, self.__delitem__, **options)
        if promoted_at is not None:
            lessor.promote(promoted_at, 0.0)
        return lessor

    def read_record(self, id: LeaseID) -> tuple[int, int, int]:
        return tuple(decode_record(self[encode_record_key(id)]))


@pytest.fixture
def bucket() -> FakeLeaseBucket:
    return FakeLeaseBucket()


@pytest.fixture
def lessor(bucket: FakeLeaseBucket) -> Lessor:
    return bucket.make_lessor()


@pytest.fixture
def primary(bucket: FakeLeaseBucket) -> Lessor:
    return bucket.make_lessor(promoted_at=0.0)


def grant_leases(lessor: Lessor, *ttls: int, now: float = 0.0) -> list[LeaseID]:
    """Grant leases 1, 2, ... with the given TTLs, and return their IDs."""
    ids = [LeaseID(i + 1) for i in range(len(ttls))]
    for id, ttl in zip(ids, ttls, strict=True):
        apply_lease_grant(lessor, id, ttl, now)
    return ids


# Grant


@pytest.mark.parametrize(
    ("requested", "granted"),
    [(-5, 2), (0, 2), (1, 2), (2, 2), (3, 3), (MAX_TTL_SECONDS, MAX_TTL_SECONDS)],
)
def test_grant_stores_ttl_raised_to_minimum(
    bucket: FakeLeaseBucket, lessor: Lessor, requested: int, granted: int
) -> None:
    assert apply_lease_grant(lessor, A, requested, 0.0) == granted
    assert bucket.read_record(A) == (A, granted, 0)
    assert lessor.has_lease(A)
    assert not lessor.has_lease(B)


@pytest.mark.parametrize(
    ("id", "ttl", "error"),
    [
        (0, MAX_TTL_SECONDS + 1, errors.LeaseNotFound),
        (A, MAX_TTL_SECONDS + 1, errors.LeaseTTLTooLarge),
        (A, 5, errors.LeaseExist),
    ],
)
def test_grant_validates_id_then_ttl_then_uniqueness(
    bucket: FakeLeaseBucket, lessor: Lessor, id: int, ttl: int, error: type[Exception]
) -> None:
    apply_lease_grant(lessor, A, 10, 0.0)
    before = dict(bucket)
    with pytest.raises(error):
        apply_lease_grant(lessor, LeaseID(id), ttl, 0.0)
    assert bucket == before
    assert flatten_chunks(lessor.iter_id_batches(2)) == [A]


# Time to live


@pytest.mark.parametrize(("now", "ttl"), [(0.0, 10), (0.1, 9), (9.99, 0), (10.5, 0), (12.5, -2)])
def test_time_to_live_is_truncated_to_seconds(primary: Lessor, now: float, ttl: int) -> None:
    apply_lease_grant(primary, A, 10, 0.0)
    assert primary.time_to_live(A, now) == (ttl, 10)


def test_leases_are_listed_by_remaining_ttl(primary: Lessor) -> None:
    grant_leases(primary, 30, 10, 20, 10)
    assert flatten_chunks(primary.iter_id_batches(2)) == [2, 4, 3, 1]
    primary.renew(LeaseID(2), 9.0)
    assert flatten_chunks(primary.iter_id_batches(2)) == [4, 2, 3, 1]
    primary.demote()
    assert flatten_chunks(primary.iter_id_batches(2)) == [1, 2, 3, 4]


# Renewals of expired leases


def test_expired_lease_is_not_renewed(primary: Lessor) -> None:
    apply_lease_grant(primary, A, 10, 0.0)
    primary.postpone_expiry(A, 10.0)
    with pytest.raises(LeaseExpiredError):
        primary.renew(A, 10.0)


def test_lease_whose_end_has_begun_is_not_renewed(primary: Lessor) -> None:
    apply_lease_grant(primary, A, 10, 0.0)
    lease = primary.get(A)
    assert lease is not None
    lease.is_ending = True
    primary.postpone_expiry(A, 5.0)
    with pytest.raises(LeaseExpiredError):
        primary.renew(A, 5.0)
    assert lease.expiry == 10.0


# Leader changes


def test_demotion_and_promotion_reset_expiry_times(lessor: Lessor) -> None:
    lessor.promote(0.0, 0.0)
    apply_lease_grant(lessor, A, 10, 0.0)
    lessor.demote()
    assert lessor.take_expired(50.0) == []
    lessor.promote(100.0, 0.0)
    assert lessor.take_expired(109.0) == []
    assert lessor.take_expired(110.0) == [A]


def count_expiries_per_second(lessor: Lessor, now: float, until: float) -> list[int]:
    counts = []
    while now < until:
        now += 1.0
        ids = lessor.take_expired(now, limit=10**6)
        counts.append(len(ids))
        for id in ids:
            lessor.revoke(id)
    return counts


def test_promotion_spreads_out_simultaneous_expiries(lessor: Lessor) -> None:
    grant_leases(lessor, *[10] * 3000)
    lessor.promote(0.0, 1.0)
    counts = count_expiries_per_second(lessor, 10.0, 20.0)
    assert counts == [750, 0, 750, 750, 750, 0, 0, 0, 0, 0]


def test_spread_expiries_match_hand_computed_values(bucket: FakeLeaseBucket) -> None:
    """With ``revoke_rate=8``, six leases are allowed to expire per second. The remaining leases are
    extended in proportion to their position in the expiry order."""
    lessor = bucket.make_lessor(limits=LessorLimits(revoke_rate=8))
    grant_leases(lessor, *[10] * 8, 11, 12, 40)
    lessor.promote(0.0, 0.0)
    expiries = {}
    for id in flatten_chunks(lessor.iter_id_batches(2)):
        lease = lessor.get(id)
        assert lease is not None
        expiries[id] = lease.expiry
    assert [expiries[LeaseID(i)] for i in range(1, 7)] == [10.0] * 6
    assert expiries[LeaseID(7)] == pytest.approx(10 + 7 / 6)
    assert expiries[LeaseID(8)] == pytest.approx(10 + 8 / 6)
    assert expiries[LeaseID(9)] == pytest.approx(11 + 9 / 6 - 1), "later expiry, shorter delay"
    assert expiries[LeaseID(10)] == 12.0, "beyond the window, which ends at 11.5"
    assert expiries[LeaseID(11)] == 40.0


# Checkpoints


@pytest.fixture
def checkpoint_lessor(bucket: FakeLeaseBucket) -> Lessor:
    return bucket.make_lessor(promoted_at=0.0, checkpoints=True)


def test_long_leases_are_checkpointed_every_interval(checkpoint_lessor: Lessor) -> None:
    apply_lease_grant(checkpoint_lessor, A, 1000, 0.0)
    # This lease needs no checkpoint, because its TTL fits within one checkpoint interval.
    apply_lease_grant(checkpoint_lessor, B, 300, 0.0)
    assert checkpoint_lessor.take_due_checkpoints(299.0) == []
    assert checkpoint_lessor.take_due_checkpoints(300.5) == [(A, 700)]
    assert checkpoint_lessor.take_due_checkpoints(900.0) == [], (
        "the last checkpoint is still pending"
    )
    apply_lease_checkpoint(checkpoint_lessor, A, 700, 301.0)
    assert checkpoint_lessor.take_due_checkpoints(600.0) == []
    assert checkpoint_lessor.take_due_checkpoints(601.5) == [(A, 399)]
    apply_lease_checkpoint(checkpoint_lessor, A, 399, 601.5)
    assert checkpoint_lessor.take_due_checkpoints(901.5) == [(A, 99)]
    apply_lease_checkpoint(checkpoint_lessor, A, 99, 901.5)
    assert checkpoint_lessor.take_due_checkpoints(5000.0) == [], "less than one interval remains"


def test_checkpoint_of_just_renewed_lease_is_postponed(checkpoint_lessor: Lessor) -> None:
    apply_lease_grant(checkpoint_lessor, A, 1000, 0.0)
    checkpoint_lessor.renew(A, 300.0)
    assert checkpoint_lessor.take_due_checkpoints(300.0) == []
    assert checkpoint_lessor.take_due_checkpoints(600.0) == [(A, 700)]


def test_new_primary_resumes_from_checkpointed_ttl(bucket: FakeLeaseBucket, lessor: Lessor) -> None:
    grant_leases(lessor, 1000, 1000)
    apply_lease_checkpoint(lessor, LeaseID(1), 400, 0.0)
    apply_lease_checkpoint(lessor, UNKNOWN_LEASE, 5, 0.0)
    assert bucket.read_record(LeaseID(1)) == (1, 1000, 400)
    assert len(bucket) == 2
    lessor.promote(0.0, 10.0)
    assert lessor.time_to_live(LeaseID(1), 0.0) == (410, 1000)
    assert lessor.time_to_live(LeaseID(2), 0.0) == (1010, 1000)


def test_checkpoint_is_stored_only_if_persistence_is_enabled(bucket: FakeLeaseBucket) -> None:
    should_persist = False
    lessor = bucket.make_lessor(persist=lambda: should_persist)
    apply_lease_grant(lessor, A, 1000, 0.0)
    apply_lease_checkpoint(lessor, A, 400, 0.0)
    assert bucket.read_record(A) == (A, 1000, 0)
    should_persist = True
    apply_lease_checkpoint(lessor, A, 300, 0.0)
    assert bucket.read_record(A) == (A, 1000, 300)


def test_renewal_requires_checkpoint_reset(checkpoint_lessor: Lessor) -> None:
    apply_lease_grant(checkpoint_lessor, A, 1000, 0.0)
    apply_lease_checkpoint(checkpoint_lessor, A, 400, 600.0)
    with pytest.raises(CheckpointResetRequiredError):
        checkpoint_lessor.renew(A, 700.0)
    assert checkpoint_lessor.time_to_live(A, 700.0) == (300, 1000), "not renewed yet"
    apply_lease_checkpoint(checkpoint_lessor, A, 0, 701.0)
    assert checkpoint_lessor.renew(A, 702.0) == 1000
    assert checkpoint_lessor.time_to_live(A, 702.0) == (1000, 1000)


def test_renewal_requires_checkpoint_reset_without_feature_gate(lessor: Lessor) -> None:
    """The checkpoint is from before the gate was turned off, or from another leader."""
    apply_lease_grant(lessor, A, 600, 0.0)
    apply_lease_checkpoint(lessor, A, 3, 0.0)
    lessor.promote(0.0, 0.0)
    with pytest.raises(CheckpointResetRequiredError):
        lessor.renew(A, 1.0)
    lessor.postpone_expiry(A, 1.0)
    assert lessor.take_expired(600.0) == [], "the reset may take longer than the time that was left"


def test_renewal_requires_reset_of_checkpoint_in_flight(checkpoint_lessor: Lessor) -> None:
    """Otherwise, the checkpoint would be applied after the renewal, and shorten it."""
    apply_lease_grant(checkpoint_lessor, A, 1000, 0.0)
    assert checkpoint_lessor.take_due_checkpoints(600.0) == [(A, 400)]
    with pytest.raises(CheckpointResetRequiredError):
        checkpoint_lessor.renew(A, 600.0)
    apply_lease_checkpoint(checkpoint_lessor, A, 0, 601.0)  # the first one was lost
    assert checkpoint_lessor.renew(A, 601.0) == 1000


def test_lease_is_checkpointed_at_most_once_per_interval(checkpoint_lessor: Lessor) -> None:
    apply_lease_grant(checkpoint_lessor, A, 10_000, 0.0)
    for now in (10.0, 20.0, 30.0):
        apply_lease_checkpoint(checkpoint_lessor, A, 0, now)
    assert checkpoint_lessor.take_due_checkpoints(400.0) == [(A, 9600)]
    assert checkpoint_lessor.take_due_checkpoints(400.0) == []


# Restart


def test_restore_replaces_all_state(bucket: FakeLeaseBucket, primary: Lessor) -> None:
    grant_leases(primary, 5, 5)
    other = FakeLeaseBucket()
    apply_lease_grant(other.make_lessor(), A, 1000, 0.0)
    primary.restore(other.values())
    assert not primary.primary
    assert flatten_chunks(primary.iter_id_batches(2)) == [A]
    primary.promote(0.0, 0.0)
    assert primary.take_expired(999.0) == []


def test_restore_raises_short_ttls_to_minimum(bucket: FakeLeaseBucket) -> None:
    apply_lease_grant(bucket.make_lessor(limits=LessorLimits(min_ttl=1)), A, 1, 0.0)
    lessor = FakeLeaseBucket().make_lessor(limits=LessorLimits(min_ttl=8))
    lessor.restore(bucket.values())
    lessor.promote(0.0, 0.0)
    assert lessor.time_to_live(A, 0.0) == (8, 8)


# Metrics and memory use


def test_metrics_count_grants_renewals_and_revocations(primary: Lessor) -> None:
    grant_leases(primary, 10, 100)
    primary.renew(LeaseID(1), 0.0)
    primary.revoke(LeaseID(2))
    metrics = primary._metrics
    assert (metrics.granted.value, metrics.revoked.value, metrics.renewed.value) == (2, 1, 1)
    assert (metrics.ttls.count, metrics.ttls.sum) == (2, 110)


def test_revoked_leases_do_not_leak_memory(checkpoint_lessor: Lessor) -> None:
    for n in range(2000):
        id = LeaseID(n + 1)
        apply_lease_grant(checkpoint_lessor, id, MAX_TTL_SECONDS, float(n))
        checkpoint_lessor.renew(id, float(n))
        apply_lease_checkpoint(checkpoint_lessor, id, 5000, float(n))
        checkpoint_lessor.revoke(id)
    assert len(checkpoint_lessor._expiries._heap) < 100
    assert len(checkpoint_lessor._checkpoint_times._heap) < 100
