"""Apply random operations to the lessor and compare it with a brute-force model."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass

import pytest

from harness.flatten_chunks import flatten_chunks
from harness.lessor_helpers import apply_lease_checkpoint, apply_lease_grant
from harness.random_seeds import parametrize_seeds
from kvorum._common import errors
from kvorum._common.types import LeaseID
from kvorum._member.lease.lessor import (
    CheckpointResetRequiredError,
    LeaseExpiredError,
    Lessor,
    LessorLimits,
)
from kvorum._member.lease.record_codec import decode_record

MIN_TTL_SECONDS = 3
RETRY_INTERVAL_SECONDS = 7.0
LEASE_IDS = [LeaseID(n) for n in range(1, 25)]


@dataclass(slots=True)
class ModelLease:
    """A lease in the model. `reported_at` is when the lease was last reported as expired."""

    ttl: int
    expiry: float = math.inf
    remaining: int = 0
    has_pending_checkpoint: bool = False
    reported_at: float = -math.inf


class LessorModelChecker:
    """Applies the same operations to a lessor and to the model."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.extended_until = 0.0
        self.now = 0.0
        self.bucket: dict[bytes, bytes] = {}
        self.model: dict[LeaseID, ModelLease] = {}
        self.revoked = 0
        self.lessor = self._make_lessor()

    def _make_lessor(self) -> Lessor:
        limits = LessorLimits(
            min_ttl=MIN_TTL_SECONDS, retry_interval=RETRY_INTERVAL_SECONDS, checkpoint_interval=20.0
        )
        put, delete = self.bucket.__setitem__, self.bucket.__delitem__
        return Lessor(put, delete, limits=limits, checkpoints=True)

    def pick_lease_id(self) -> LeaseID:
        return self.rng.choice(LEASE_IDS)

    def grant(self) -> None:
        id, ttl = self.pick_lease_id(), self.rng.choice([1, 5, 10, 30, 60])
        if id in self.model:
            with pytest.raises(errors.LeaseExist):
                apply_lease_grant(self.lessor, id, ttl, self.now)
            return
        lease = self.model[id] = ModelLease(max(ttl, MIN_TTL_SECONDS))
        assert apply_lease_grant(self.lessor, id, ttl, self.now) == lease.ttl
        if self.lessor.primary:
            lease.expiry = self.now + lease.ttl

    def revoke(self) -> None:
        self._revoke(self.pick_lease_id())

    def _revoke(self, id: LeaseID) -> None:
        lease = self.model.pop(id, None)
        if lease is None:
            with pytest.raises(errors.LeaseNotFound):
                self.lessor.revoke(id)
            return
        self.lessor.revoke(id)
        self.revoked += 1

    def renew(self) -> None:
        id = self.pick_lease_id()
        lease = self.model.get(id)
        if not self.lessor.primary:
            return
        if lease is None:
            with pytest.raises(errors.LeaseNotFound):
                self.lessor.renew(id, self.now)
        elif lease.expiry <= self.now:
            with pytest.raises(LeaseExpiredError):
                self.lessor.renew(id, self.now)
        elif lease.remaining or lease.has_pending_checkpoint:
            with pytest.raises(CheckpointResetRequiredError):
                self.lessor.renew(id, self.now)
        else:
            lease.expiry = max(
                self.now + lease.ttl, min(lease.expiry, self.extended_until + lease.ttl)
            )
            assert self.lessor.renew(id, self.now) == lease.ttl

    def checkpoint(self) -> None:
        id, remaining = self.pick_lease_id(), self.rng.choice([0, 4])
        if id in self.model:
            self.model[id].remaining = remaining
            self.model[id].has_pending_checkpoint = False
        apply_lease_checkpoint(self.lessor, id, remaining, self.now)

    def advance_time(self) -> None:
        self.now += self.rng.choice([0.5, 1.0, 3.0])
        due = {
            id
            for id, lease in self.model.items()
            if lease.expiry <= self.now and lease.reported_at + RETRY_INTERVAL_SECONDS <= self.now
        }
        expired = self.lessor.take_expired(self.now)
        assert set(expired) == due
        assert len(expired) == len(due)
        for id in expired:
            self.model[id].reported_at = self.now
            if self.rng.random() < 0.7:
                self._revoke(id)

    def toggle_primary(self) -> None:
        if self.lessor.primary:
            self.lessor.demote()
        else:
            self.lessor.promote(self.now, 1.0)
            self.extended_until = self.now + 1.0
        for lease in self.model.values():
            expiry = self.now + 1.0 + (lease.remaining or lease.ttl)
            lease.expiry = expiry if self.lessor.primary else math.inf
            lease.reported_at = -math.inf
            lease.has_pending_checkpoint = False

    def restart(self) -> None:
        self.lessor = self._make_lessor()
        self.lessor.restore(list(self.bucket.values()))
        for lease in self.model.values():
            lease.expiry, lease.reported_at = math.inf, -math.inf

    def assert_matches_model(self) -> None:
        lessor, model = self.lessor, self.model
        order = sorted(model, key=lambda id: (model[id].expiry, id))
        assert flatten_chunks(lessor.iter_id_batches(2)) == order
        records = map(decode_record, self.bucket.values())
        stored = {id: (ttl, remaining) for id, ttl, remaining in records}
        assert stored == {id: (lease.ttl, lease.remaining) for id, lease in model.items()}
        for id, lease in model.items():
            if lessor.primary:
                actual_ttl = lessor.time_to_live(id, self.now)
                assert actual_ttl == (int(lease.expiry - self.now), lease.ttl)
        for id, remaining_ttl in lessor.take_due_checkpoints(self.now):
            assert remaining_ttl == math.ceil(model[id].expiry - self.now) > 0
            model[id].has_pending_checkpoint = True


OPERATION_WEIGHTS = {
    LessorModelChecker.grant: 12,
    LessorModelChecker.revoke: 3,
    LessorModelChecker.renew: 15,
    LessorModelChecker.checkpoint: 5,
    LessorModelChecker.advance_time: 12,
    LessorModelChecker.toggle_primary: 2,
    LessorModelChecker.restart: 1,
}


@parametrize_seeds(10)
def test_lessor_matches_model(seed: int) -> None:
    rng = random.Random(seed)
    checker = LessorModelChecker(rng)
    steps = list(OPERATION_WEIGHTS)
    for step in rng.choices(steps, weights=[OPERATION_WEIGHTS[s] for s in steps], k=800):
        step(checker)
        checker.assert_matches_model()
    assert checker.revoked > 20
