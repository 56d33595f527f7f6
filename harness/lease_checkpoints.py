"""Lets time pass for a lease on a running leader, without waiting for it."""

from __future__ import annotations

from harness.async_runner import poll_until
from kvorum._common.types import LeaseID
from kvorum._member.server.server import Server


def age_lease(leader: Server, id: int, seconds: float) -> None:
    """Take this time off a lease, and make its checkpoint due."""
    lessor = leader.state.lessor
    lease = lessor.get(LeaseID(id))
    assert lease is not None
    lessor.set_expiry(lease.id, lease.expiry - seconds)
    lessor._checkpoint_times.set(lease.id, 0.0)


async def age_and_checkpoint_lease(leader: Server, id: int, seconds: float) -> None:
    """Like `age_lease`, but wait until the leader has applied the checkpoint."""
    lease = leader.state.lessor.get(LeaseID(id))
    assert lease is not None
    previous = lease.remaining
    age_lease(leader, id, seconds)
    leader.maintenance.lease_checkpoints.propose_due_checkpoints(leader.loop.time())
    await poll_until(lambda: lease.remaining != previous)
