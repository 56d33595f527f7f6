"""Tests for revoking expired leases in batches."""

from __future__ import annotations

from math import inf
from unittest.mock import Mock

from harness.lessor_helpers import apply_lease_grant
from kvorum._common import errors
from kvorum._common.types import ANONYMOUS, LeaseID, MemberID
from kvorum._member.lease.lessor import Lessor, LessorLimits
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._member.server.maintenance.lease_expiry import MAX_IN_FLIGHT, ExpiredLeaseRevoker


class LeaseExpiryHarness:
    """A primary lessor and a real proposer. The test decides when proposals are applied."""

    def __init__(self) -> None:
        self.lessor = Lessor(
            lambda key, value: None,
            lambda key: None,
            limits=LessorLimits(min_ttl=1),
        )
        self.lessor.promote(0.0, 0.0)
        self.proposer = Proposer(
            RequestIdGenerator(MemberID(5), 0),
            max_request_bytes=1 << 20,
            clock=lambda: 0.0,
        )
        self.expiry = ExpiredLeaseRevoker(
            self.lessor,
            self.proposer,
            propose_checkpoints=Mock(),
            get_principal=lambda: ANONYMOUS,
            leadership=Mock(),
            spawn=Mock(),
        )

    def grant_leases(self, count: int, ttl: int = 1) -> None:
        for number in range(1, count + 1):
            apply_lease_grant(self.lessor, LeaseID(number), ttl, 0.0)

    def apply_revocations(self) -> list[int]:
        """Apply the proposed batch and return the IDs of the revoked leases."""
        revoked = []
        for entry in self.proposer.take_batch():
            proposal = self.proposer.pop_pending(entry.local.id)
            assert proposal is not None
            assert proposal.kind == "lease_revoke"
            self.lessor.revoke(LeaseID(proposal.request.ID))
            revoked.append(proposal.request.ID)
            proposal.caller.reply(b"")
        return revoked


def test_expired_lease_is_revoked_once() -> None:
    harness = LeaseExpiryHarness()
    harness.grant_leases(3)
    harness.expiry.revoke_expired(1.0)
    harness.expiry.revoke_expired(1.5)
    assert sorted(harness.apply_revocations()) == [1, 2, 3]
    harness.expiry.revoke_expired(100.0)
    assert harness.apply_revocations() == []
    assert harness.expiry.expired_count == 3


def test_in_flight_revocations_are_limited() -> None:
    harness = LeaseExpiryHarness()
    count = 3 * MAX_IN_FLIGHT + 1
    harness.grant_leases(count)
    harness.expiry.revoke_expired(1.0)
    assert len(harness.proposer.pending) == MAX_IN_FLIGHT
    all_revoked = []
    while revoked := harness.apply_revocations():
        assert len(revoked) <= MAX_IN_FLIGHT
        all_revoked += revoked
    assert sorted(all_revoked) == list(range(1, count + 1))
    assert harness.expiry.expired_count == count


def test_failed_revocation_is_retried_and_not_counted() -> None:
    harness = LeaseExpiryHarness()
    harness.grant_leases(1)
    harness.expiry.revoke_expired(1.0)
    harness.proposer.take_batch()
    harness.proposer.expire(inf, lambda *_: errors.Timeout)
    assert harness.expiry.expired_count == 0
    harness.expiry.revoke_expired(2.0)
    assert harness.apply_revocations() == []  # the retry interval has not elapsed
    harness.expiry.revoke_expired(1.0 + harness.lessor.limits.retry_interval)
    assert harness.apply_revocations() == [1]
    assert harness.expiry.expired_count == 1
