"""Leases from grant to revocation, on the primary and elsewhere."""

from __future__ import annotations

import pytest

from kvorum.common import errors
from kvorum.common.types import LeaseID
from kvorum.member.lease.lessor import (
    MAX_TTL,
    CheckpointFirst,
    LeaseExpired,
    Lessor,
    LessorLimits,
    NotPrimary,
)
from kvorum.member.lease.records import decode_record, record_key
from tests.harness.leases import checkpoint, grant, revoke
from tests.harness.parts import flat

A, B, C = LeaseID(10), LeaseID(20), LeaseID(30)
NOBODY = LeaseID(99)


class Bucket(dict[bytes, bytes]):
    """The bucket ``lease``, for a lessor to write to."""

    def lessor(self, *, primary_at: float | None = None, **options: object) -> Lessor:
        lessor = Lessor(self.__setitem__, self.__delitem__, **options)  # type: ignore[arg-type]
        if primary_at is not None:
            lessor.promote(primary_at, 0.0)
        return lessor

    def record(self, id: LeaseID) -> tuple[int, int, int]:
        return tuple(decode_record(self[record_key(id)]))


@pytest.fixture
def bucket() -> Bucket:
    return Bucket()


@pytest.fixture
def lessor(bucket: Bucket) -> Lessor:
    return bucket.lessor()


@pytest.fixture
def primary(bucket: Bucket) -> Lessor:
    return bucket.lessor(primary_at=0.0)


def granted(lessor: Lessor, *ttls: int, now: float = 0.0) -> list[LeaseID]:
    """Leases 1, 2, ... with these times."""
    ids = [LeaseID(i + 1) for i in range(len(ttls))]
    for id, ttl in zip(ids, ttls, strict=True):
        grant(lessor, id, ttl, now)
    return ids


# Grant


@pytest.mark.parametrize(
    ("asked", "given"), [(-5, 2), (0, 2), (1, 2), (2, 2), (3, 3), (MAX_TTL, MAX_TTL)]
)
def test_grant_stores_the_time_that_it_gives(
    bucket: Bucket, lessor: Lessor, asked: int, given: int
) -> None:
    assert grant(lessor, A, asked, 0.0) == given
    assert bucket.record(A) == (A, given, 0)
    assert lessor.has(A)
    assert not lessor.has(B)


@pytest.mark.parametrize(
    ("id", "ttl", "error"),
    [
        (0, MAX_TTL + 1, errors.LeaseNotFound),
        (A, MAX_TTL + 1, errors.LeaseTTLTooLarge),
        (A, 5, errors.LeaseExist),
    ],
)
def test_grant_refuses_in_this_order(
    bucket: Bucket, lessor: Lessor, id: int, ttl: int, error: type[Exception]
) -> None:
    grant(lessor, A, 10, 0.0)
    before = dict(bucket)
    with pytest.raises(error):
        grant(lessor, LeaseID(id), ttl, 0.0)
    assert bucket == before
    assert flat(lessor.leases(2)) == [A]


# Keys and revocation


# Time


@pytest.mark.parametrize(("now", "ttl"), [(0.0, 10), (0.1, 9), (9.99, 0), (10.5, 0), (12.5, -2)])
def test_time_to_live_is_cut_to_whole_seconds(primary: Lessor, now: float, ttl: int) -> None:
    grant(primary, A, 10, 0.0)
    assert primary.time_to_live(A, now) == (ttl, 10)


def test_leases_are_listed_by_what_is_left(primary: Lessor) -> None:
    granted(primary, 30, 10, 20, 10)
    assert flat(primary.leases(2)) == [2, 4, 3, 1]
    primary.renew(LeaseID(2), 9.0)
    assert flat(primary.leases(2)) == [4, 2, 3, 1]
    primary.demote()
    assert flat(primary.leases(2)) == [1, 2, 3, 4]


# Renewals that can't be answered at once


def test_a_renewal_that_comes_too_late_is_answered_by_the_revocation(primary: Lessor) -> None:
    grant(primary, A, 10, 0.0)
    with pytest.raises(LeaseExpired):
        primary.renew(A, 10.0)
    told: list[Exception] = []
    primary.when_gone(A, told.append)
    primary.when_gone(A, told.append)
    assert told == []
    revoke(primary, A)
    assert [type(e) for e in told] == [errors.LeaseNotFound] * 2
    primary.when_gone(A, told.append)
    assert type(told[2]) is errors.LeaseNotFound, "at once"


def test_a_renewal_that_comes_too_late_is_answered_by_a_change_of_leader(primary: Lessor) -> None:
    grant(primary, A, 10, 0.0)
    told: list[Exception] = []
    primary.when_gone(A, told.append)
    primary.demote()
    primary.demote()
    primary.when_gone(A, told.append)
    assert [type(e) for e in told] == [NotPrimary] * 2
    primary.promote(20.0, 0.0)
    primary.revoke(A)
    assert len(told) == 2, "each is told once"


def test_few_may_wait_for_one_lease(bucket: Bucket) -> None:
    lessor = bucket.lessor(primary_at=0.0, limits=LessorLimits(waiters=2))
    granted(lessor, 5, 5)
    told: list[Exception] = []
    for id in (1, 1, 2):
        lessor.when_gone(LeaseID(id), told.append)
    with pytest.raises(errors.RequestTooManyRequests):
        lessor.when_gone(LeaseID(1), told.append)
    revoke(lessor, LeaseID(1))
    assert len(told) == 2


# Changes of leader


def test_demotion_and_promotion_forget_the_former_times(lessor: Lessor) -> None:
    lessor.promote(0.0, 0.0)
    grant(lessor, A, 10, 0.0)
    lessor.demote()
    assert lessor.take_expired(50.0) == []
    lessor.promote(100.0, 0.0)
    assert lessor.take_expired(109.0) == []
    assert lessor.take_expired(110.0) == [A]


def expiries_by_second(lessor: Lessor, now: float, until: float) -> list[int]:
    counts = []
    while now < until:
        now += 1.0
        ids = lessor.take_expired(now, limit=10**6)
        counts.append(len(ids))
        for id in ids:
            lessor.revoke(id)
    return counts


def test_a_pile_of_leases_is_spread(lessor: Lessor) -> None:
    granted(lessor, *[10] * 3000)
    lessor.promote(0.0, 1.0)
    counts = expiries_by_second(lessor, 10.0, 20.0)
    assert counts == [750, 0, 750, 750, 750, 0, 0, 0, 0, 0]


def test_the_spread_by_hand(bucket: Bucket) -> None:
    """Eight a second are kept to six: the rest is put off in proportion to its place."""
    lessor = bucket.lessor(limits=LessorLimits(revoke_rate=8))
    granted(lessor, *[10] * 8, 11, 12, 40)
    lessor.promote(0.0, 0.0)
    left = {}
    for id in flat(lessor.leases(2)):
        lease = lessor.get(id)
        assert lease is not None
        left[id] = lease.expiry
    assert [left[LeaseID(i)] for i in range(1, 7)] == [10.0] * 6
    assert left[LeaseID(7)] == pytest.approx(10 + 7 / 6)
    assert left[LeaseID(8)] == pytest.approx(10 + 8 / 6)
    assert left[LeaseID(9)] == pytest.approx(11 + 9 / 6 - 1), "a second later, so put off less"
    assert left[LeaseID(10)] == 12.0, "beyond the window, which ends at 11.5"
    assert left[LeaseID(11)] == 40.0


# Checkpoints


@pytest.fixture
def checkpointing(bucket: Bucket) -> Lessor:
    return bucket.lessor(primary_at=0.0, checkpoints=True)


def test_long_leases_are_checkpointed_every_interval(checkpointing: Lessor) -> None:
    grant(checkpointing, A, 1000, 0.0)
    grant(checkpointing, B, 300, 0.0)  # not longer than the interval
    assert checkpointing.take_due_checkpoints(299.0) == []
    assert checkpointing.take_due_checkpoints(300.5) == [(A, 700)]
    assert checkpointing.take_due_checkpoints(900.0) == [], "until it is applied"
    checkpoint(checkpointing, A, 700, 301.0)
    assert checkpointing.take_due_checkpoints(600.0) == []
    assert checkpointing.take_due_checkpoints(601.5) == [(A, 399)]
    checkpoint(checkpointing, A, 399, 601.5)
    assert checkpointing.take_due_checkpoints(901.5) == [(A, 99)]
    checkpoint(checkpointing, A, 99, 901.5)
    assert checkpointing.take_due_checkpoints(5000.0) == [], "the rest is shorter than an interval"


def test_a_lease_renewed_just_now_is_looked_at_again_later(checkpointing: Lessor) -> None:
    grant(checkpointing, A, 1000, 0.0)
    checkpointing.renew(A, 300.0)
    assert checkpointing.take_due_checkpoints(300.0) == []
    assert checkpointing.take_due_checkpoints(600.0) == [(A, 700)]


def test_a_checkpoint_is_where_the_next_primary_starts(bucket: Bucket, lessor: Lessor) -> None:
    granted(lessor, 1000, 1000)
    checkpoint(lessor, LeaseID(1), 400, 0.0)
    checkpoint(lessor, NOBODY, 5, 0.0)
    assert bucket.record(LeaseID(1)) == (1, 1000, 400)
    assert len(bucket) == 2
    lessor.promote(0.0, 10.0)
    assert lessor.time_to_live(LeaseID(1), 0.0) == (410, 1000)
    assert lessor.time_to_live(LeaseID(2), 0.0) == (1010, 1000)


def test_a_checkpoint_is_stored_only_if_the_cluster_keeps_them(bucket: Bucket) -> None:
    keep = False
    lessor = bucket.lessor(persist=lambda: keep)
    grant(lessor, A, 1000, 0.0)
    checkpoint(lessor, A, 400, 0.0)
    assert bucket.record(A) == (A, 1000, 0)
    keep = True
    checkpoint(lessor, A, 300, 0.0)
    assert bucket.record(A) == (A, 1000, 300)


def test_a_checkpointed_lease_is_renewed_after_it_was_set_back(checkpointing: Lessor) -> None:
    grant(checkpointing, A, 1000, 0.0)
    checkpoint(checkpointing, A, 400, 600.0)
    with pytest.raises(CheckpointFirst):
        checkpointing.renew(A, 700.0)
    assert checkpointing.time_to_live(A, 700.0) == (300, 1000), "not renewed yet"
    checkpoint(checkpointing, A, 0, 701.0)
    assert checkpointing.renew(A, 702.0) == 1000
    assert checkpointing.time_to_live(A, 702.0) == (1000, 1000)


def test_a_lease_is_checkpointed_once_an_interval_whatever_happened(checkpointing: Lessor) -> None:
    grant(checkpointing, A, 10_000, 0.0)
    for now in (10.0, 20.0, 30.0):
        checkpoint(checkpointing, A, 0, now)
    assert checkpointing.take_due_checkpoints(400.0) == [(A, 9600)]
    assert checkpointing.take_due_checkpoints(400.0) == []


# Restart


def test_restore_replaces_everything(bucket: Bucket, primary: Lessor) -> None:
    granted(primary, 5, 5)
    primary.attach(LeaseID(1), b"k")
    told: list[Exception] = []
    primary.when_gone(LeaseID(1), told.append)
    other = Bucket()
    grant(other.lessor(), A, 1000, 0.0)
    primary.restore(other.values())
    assert not primary.primary
    assert [type(e) for e in told] == [NotPrimary]
    assert flat(primary.leases(2)) == [A]
    assert flat(primary.keys(LeaseID(1), 2)) == []
    primary.promote(0.0, 0.0)
    assert primary.take_expired(999.0) == []


def test_the_keys_of_before_are_asked_for_when_they_are_needed(bucket: Bucket) -> None:
    granted(bucket.lessor(), 5, 5, 5)
    stored, asked = {1: [b"b", b"a"], 2: [b"c"]}, []

    def held(lease: int) -> list[bytes]:
        asked.append(lease)
        return stored.get(lease, [])

    lessor = bucket.lessor()
    lessor.restore(bucket.values())
    lessor.restored(held)
    assert asked == []
    lessor.attach(LeaseID(2), b"d")
    lessor.detach(b"c")
    assert lessor.revoke(LeaseID(2)) == [b"d"]
    assert flat(lessor.keys(LeaseID(1), 1)) == [b"a", b"b"]
    lessor.attach(LeaseID(3), b"a")
    assert lessor.revoke(LeaseID(1)) == [b"b"]
    assert lessor.revoke(LeaseID(3)) == [b"a"]
    assert asked == [2, 1, 3]


def test_restore_raises_times_below_the_minimum(bucket: Bucket) -> None:
    grant(bucket.lessor(limits=LessorLimits(min_ttl=1)), A, 1, 0.0)
    lessor = Bucket().lessor(limits=LessorLimits(min_ttl=8))
    lessor.restore(bucket.values())
    lessor.promote(0.0, 0.0)
    assert lessor.time_to_live(A, 0.0) == (8, 8)


# Counts and bounds


def test_metrics(primary: Lessor) -> None:
    granted(primary, 10, 100)
    primary.renew(LeaseID(1), 0.0)
    primary.revoke(LeaseID(2))
    metrics = primary._metrics
    assert (metrics.granted.value, metrics.revoked.value, metrics.renewed.value) == (2, 1, 1)
    assert (metrics.ttls.count, metrics.ttls.sum) == (2, 110)


def test_memory_does_not_grow_with_what_is_over(checkpointing: Lessor) -> None:
    for n in range(2000):
        id = LeaseID(n + 1)
        grant(checkpointing, id, MAX_TTL, float(n))
        checkpointing.renew(id, float(n))
        checkpointing.attach(id, b"k%d" % n)
        checkpoint(checkpointing, id, 5000, float(n))
        checkpointing.revoke(id)
    assert len(checkpointing._expiries._heap) < 100
    assert len(checkpointing._checkpoint_times._heap) < 100
    assert not checkpointing._lease_of
    assert not checkpointing._waiting
