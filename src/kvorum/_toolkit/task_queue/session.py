"""A consumer's identity in the store, which lasts as long as one lease."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final

from kvorum._toolkit.aio.call_context import RecipeCallContext
from kvorum._toolkit.layouts.task_queues import ALIVE, CONSUMERS, get_claims_prefix
from kvorum._toolkit.lowlevel import Batches
from kvorum._toolkit.once import HistoryLost, Once
from kvorum._toolkit.task_queue.tickets import STORED_TASKS, Ticket
from kvorum.client import CommitResult, Condition, Entry, Get, Key, Lease, Put, TxnGuard, TxnOp
from kvorum.client.errors import LeaseLost, QuotaExceeded
from kvorum.client.format_marker import FORMAT_KEY, refuse_if_later
from kvorum.client.txn_ops import Scan

log: Final = logging.getLogger("kvorum.client")

_PAGE_SIZE: Final = 2000


class Session:
    """Its requests wait through outages and for space, and raise LeaseLost once the lease has
    ended."""

    def __init__(self, context: RecipeCallContext, lease: Lease) -> None:
        self.context, self.lease = context, lease
        self.name = f"{lease.id:x}"
        self.alive_key = Key(ALIVE.make_key(self.name))
        self.consumer_key = CONSUMERS.make_key(self.name)
        self.places: dict[str, str] = {}
        """Its key in the line of each queue."""
        self.claim_lock = asyncio.Lock()
        """Held while the store may have a claim or a place that the consumer does not know yet."""

    @property
    def is_alive(self) -> Condition:
        """Keeps a request that is still on its way from taking effect after the session."""
        return self.alive_key.lease == self.lease.id

    def check_alive(self, result: CommitResult) -> None:
        """Raise LeaseLost unless a transaction has found `alive_key`."""
        if self.alive_key not in result.found:
            raise LeaseLost("the consumer's key is gone")

    def get_claim_key(self, ticket: Ticket) -> Key:
        return Key(f"{get_claims_prefix(self.name)}{ticket}")

    async def register(self, former_names: Sequence[str], about: bytes) -> None:
        """Also put this consumer's former sessions on the new lease. That ends their requests, and
        keeps sweepers away from their claims. ``about`` is the consumer's description."""
        # The first request may carry the grant. If that arrives late, it must not bring keys back.
        await self.commit(Get(self.alive_key))
        names = self.name, *former_names
        await self.commit_unless_later(
            Put(self.consumer_key, ""),
            *(Put(ALIVE.make_key(one), about, lease=self.lease) for one in names),
        )

    async def commit_unless_later(self, *ops: TxnOp) -> CommitResult:
        """Raises InvalidRequest if a later release has taken over the store."""
        return refuse_if_later(await self.commit(*ops, when=[FORMAT_KEY.missing]), STORED_TASKS)

    async def commit(
        self, *ops: TxnOp, when: Sequence[TxnGuard] = (), otherwise: Sequence[TxnOp] = ()
    ) -> CommitResult:
        """A write must fence itself (see `RecipeCallContext.commit`)."""
        commit = partial(self.context.commit, *ops, when=when, otherwise=tuple(otherwise))
        return await self._wait_for_space(commit)

    async def commit_once(self, once: Once) -> CommitResult:
        """For a write that may happen twice, but not late."""
        return await self._wait_for_space(partial(self.context.run, once.commit))

    async def _wait_for_space(self, attempt: Callable[[], Awaitable[CommitResult]]) -> CommitResult:
        return await self.context.retry_while_unavailable(attempt, QuotaExceeded, HistoryLost)

    async def commit_each(self, ops: Iterable[TxnOp]) -> dict[str, Entry]:
        """Commit any number of independent operations, and return what they have found."""
        found: dict[str, Entry] = {}
        for batch in (batches := Batches(ops)):
            with batches.shrink_if_refused(batch):
                found |= (await self.commit(*batch)).found
        return found

    async def scan(self, prefix: str) -> AsyncIterator[Entry]:
        """Yield all entries with this prefix, without their values."""
        start = ""
        while True:
            page = (await self.commit(Scan(prefix, _PAGE_SIZE, start=start))).found
            for entry in page.values():
                yield entry
            if len(page) < _PAGE_SIZE:
                return
            start = f"{max(page)}\0"
