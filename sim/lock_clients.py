"""Simulated clients of the Lock and Election services, and a check of mutual exclusion."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from math import inf, nextafter
from typing import Final

from google.protobuf.message import Message

from kvorum._common import errors
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import v3electionpb as electionpb
from kvorum._wire.pb import v3lockpb as lockpb
from kvorum.testing.history import Delete, DeleteResult, Operation, Put, PutResult
from kvorum.testing.watch_guarantees import EventsByRevision
from sim import history_proto_conversion
from sim.grpc_calls import CallResult
from sim.kv_clients import REQUEST_TIMEOUT_SECONDS, RETRY_INTERVAL_SECONDS, RpcClient

LOCK_NAME: Final = b"mutex"
"""Locks and elections with the same name share one queue."""
LEASE_TTL_SECONDS: Final = 2
ATTEMPT_TIMEOUTS_SECONDS: Final = (0.004, 0.01, 0.03, 0.1, 1.0)
"""The short ones end a call while its request is on its way through the log."""
MEAN_HOLD_SECONDS: Final = 0.1


@dataclass(slots=True)
class LockHold:
    """The time from a successful call until the client first tried to release the lock."""

    lease: int
    start: float
    end: float = inf


class LockClient:
    """Repeatedly acquires and releases the lock. After a timeout, it calls again with the same
    lease, often at another member. Clients with odd numbers use Campaign and Resign."""

    def __init__(self, rpc: RpcClient, number: int) -> None:
        self.stopped = False
        self.holds: list[LockHold] = []
        self._rpc = rpc
        self._campaigns = number % 2 == 1
        self._lease = (number + 1) << 40  # above the IDs of the lease clients

    def start(self) -> None:
        """Continue with a new lease."""
        self._lease += 1

        def on_done(outcome: CallResult) -> None:
            self._run_after_pause(self.start if outcome.code else self._acquire)

        request = pb.LeaseGrantRequest(ID=self._lease, TTL=LEASE_TTL_SECONDS)
        self._call(history_proto_conversion.GRANT, request, on_done)

    def _acquire(self) -> None:
        if self._rpc.random.random() < 0.5:
            self._rpc.forget_member()
        timeout = self._rpc.random.choice(ATTEMPT_TIMEOUTS_SECONDS)
        if self._campaigns:
            value = self._rpc.random.choice([b"a", b"b"])
            campaign = electionpb.CampaignRequest(name=LOCK_NAME, lease=self._lease, value=value)
            self._call("/v3electionpb.Election/Campaign", campaign, self._on_attempt, timeout)
        else:
            lock = lockpb.LockRequest(name=LOCK_NAME, lease=self._lease)
            self._call("/v3lockpb.Lock/Lock", lock, self._on_attempt, timeout)

    def _on_attempt(self, outcome: CallResult) -> None:
        if not outcome.code:
            self.holds.append(LockHold(self._lease, self._rpc.scheduler.now))
            self._run_after_pause(lambda: self._release(outcome.message))
        elif outcome.error == errors.LeaseNotFound.message:
            self.start()
        elif outcome.from_server:
            self._run_after_pause(self._acquire)
        else:
            self._acquire()

    def _release(self, response: bytes) -> None:
        self.holds[-1].end = self._rpc.scheduler.now

        def on_done(outcome: CallResult) -> None:
            # A release that failed may still delete the key later, so its lease is unusable.
            self._run_after_pause(self.start if outcome.code else self._acquire)

        if self._campaigns:
            leader = electionpb.CampaignResponse.FromString(response).leader
            resign = electionpb.ResignRequest(leader=leader)
            self._call("/v3electionpb.Election/Resign", resign, on_done)
        else:
            unlock = lockpb.UnlockRequest(key=lockpb.LockResponse.FromString(response).key)
            self._call("/v3lockpb.Lock/Unlock", unlock, on_done)

    def _run_after_pause(self, action: Callable[[], None]) -> None:
        self._rpc.scheduler.call_later(self._rpc.random.expovariate(1 / MEAN_HOLD_SECONDS), action)

    def _call(
        self,
        path: str,
        request: Message,
        on_done: Callable[[CallResult], None],
        timeout: float = REQUEST_TIMEOUT_SECONDS,
    ) -> None:
        """Make a call as soon as a member serves clients."""
        if self.stopped or self._rpc.call_unary(
            path, request.SerializeToString(), on_done, timeout
        ):
            return
        self._rpc.scheduler.call_later(
            RETRY_INTERVAL_SECONDS, self._call, path, request, on_done, timeout
        )


def check_mutual_exclusion(holds: list[LockHold], revoked: dict[int, float]) -> list[str]:
    """Check that no two clients held the lock at once while both of their leases were alive."""
    spans = [
        (hold.start, min(hold.end, revoked.get(hold.lease, inf)), hold.lease) for hold in holds
    ]
    valid = sorted((start, end, lease) for start, end, lease in spans if start < end)
    return [
        f"two holders: lease {second:x} got the lock at {start:.6f},"
        f" but lease {first:x} held it until {end:.6f}"
        for (_, end, first), (start, _, second) in pairwise(valid)
        if start < end
    ]


def derive_lock_writes(
    events: EventsByRevision, applied_at: dict[int, float]
) -> Iterator[Operation]:
    """Yield an operation for each change of the queue, because the history must explain every
    revision. Members make these writes themselves, so no client could record them."""
    for revision, (event, *_) in events.items():
        kv, time = event.kv, applied_at[revision]
        if kv.key.startswith(LOCK_NAME):
            span = nextafter(time, -inf), nextafter(time, inf)
            if event.kind == "put":
                yield Operation(
                    "locks", Put(kv.key, kv.value, kv.lease), *span, PutResult(revision)
                )
            else:
                yield Operation("locks", Delete(kv.key), *span, DeleteResult(revision, 1))
