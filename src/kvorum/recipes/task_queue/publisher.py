"""Adds messages to queues, while the store has space for them."""

from __future__ import annotations

import time
from functools import partial
from math import inf
from secrets import token_hex
from statistics import fmean
from typing import Final

from kvorum.client import (
    Client,
    CommitResult,
    Get,
    Put,
)
from kvorum.client.errors import QuotaExceeded
from kvorum.client.internal import send
from kvorum.client.rpc_methods import STATUS
from kvorum.client.txn_ops import Scan
from kvorum.pb import etcdserverpb as pb
from kvorum.recipes.blocking.call_context import RecipeCallContext as BlockingCallContext
from kvorum.recipes.task_queue.tickets import MAX_PRIORITY, Ticket

_MAX_USED_SHARE: Final = 0.8
"""Of the quota. The autopilot frees space from 70% on."""
_MAX_BACKLOG_SHARE: Final = 0.35
"""Of the quota. Claims, results and their history need about as much again."""
_RESERVED_SHARE: Final = 0.1
"""How far running tasks may exceed both limits."""
_OVERHEAD_BYTES: Final = 400
"""What a message needs in the store, besides its body."""
_ETCD_QUOTA_BYTES: Final = 2 << 30
"""The default of etcd 3.5, which does not report its quota."""
_SAMPLE_SIZE: Final = 128
_FENCE: Final = "queues/fence"


class Publisher:
    """Adds messages to queues. Only one thread may use it."""

    def __init__(self, db: Client) -> None:
        self._db = db
        self._state: CommitResult | None = None
        self._stale_at = self._last_time = 0.0
        self._spare_bytes = inf
        """How much more this may publish before it checks the space again."""
        self._excess = 0.0
        """The share of the quota by which the store is over a limit."""

    def publish(self, queue: str, body: bytes, priority: int, eta: int, *, is_work: bool) -> None:
        """Add a message once, even if a response is lost. Raises the client's errors.

        If it ``is_work`` of a task that was accepted, such as the next one of a chain, this uses
        the reserve of space, and waits through outages.
        """
        start = partial(BlockingCallContext, self._db, f"the queue {queue!r}", None)
        context = start() if is_work else BlockingCallContext.without_waiting(*start.args)
        self._last_time = now = max(time.time(), self._last_time + 1e-6)
        id = f"{MAX_PRIORITY - priority:02x}{round(now * 1e6):014x}{token_hex(6)}"
        ticket = Ticket(queue, id, len(body), eta)
        puts = [Put(f"queues/{ticket}", ""), Put(ticket.body_key, body)]
        self._spare_bytes -= len(body) + _OVERHEAD_BYTES
        while True:
            if self._state is None or self._spare_bytes < 0 or time.monotonic() > self._stale_at:
                context.retry_while_unavailable(partial(self._refresh, context.db))
            if self._excess > (_RESERVED_SHARE if is_work else 0):
                raise QuotaExceeded(
                    "the store accepts no more tasks, because the rest of its quota is for workers"
                    " and locks. Let the workers catch up, lower result_expires, or run"
                    " `kvorumctl config set quota-backend-bytes`"
                )
            state, self._state = self._state, None
            assert state is not None
            if context.write_at_most_once(
                puts, state=state, fence=_FENCE, prefix="queues/", when=[]
            ):
                self._state = state
                return

    def _refresh(self, db: Client) -> None:
        started_at, status = time.monotonic(), send(db, STATUS, pb.StatusRequest())
        quota, used = status.dbSizeQuota or _ETCD_QUOTA_BYTES, status.dbSizeInUse
        self._state, backlog = db.commit(Get(_FENCE), retry=True), 0.0
        # Counting is slow, so it needs a reason. In a burst, the reported size lags behind.
        if used > _MAX_BACKLOG_SHARE * quota or self._spare_bytes < 0:
            sample = db.commit(Scan("bodies/", _SAMPLE_SIZE), retry=True)
            size = fmean([int(key.rpartition(".")[2]) for key in sample.found] or [0])
            backlog = sample.counts[0] * (size + _OVERHEAD_BYTES)
        self._excess = max(used / quota - _MAX_USED_SHARE, backlog / quota - _MAX_BACKLOG_SHARE)
        self._spare_bytes, now = quota / 100, time.monotonic()
        self._stale_at = now + max(1, 20 * (now - started_at) * bool(backlog))
