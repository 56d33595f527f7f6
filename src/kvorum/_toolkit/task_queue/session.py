"""A consumer's identity in the store, which lasts as long as one lease."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from typing import Final

from kvorum._toolkit.aio.call_context import RecipeCallContext
from kvorum._toolkit.task_queue.tickets import STORED_TASKS, Ticket
from kvorum.client import CommitResult, Condition, Entry, Key, Lease, Put, TxnGuard, TxnOp
from kvorum.client.errors import LeaseLost, QuotaExceeded
from kvorum.client.format_marker import FORMAT_KEY, refuse_if_later
from kvorum.client.txn_ops import Scan

log: Final = logging.getLogger(__name__)

SPACE_RETRY_SECONDS: Final = 1.0
_PAGE_SIZE: Final = 2000


def get_alive_key(consumer: str) -> Key:
    return Key(f"state/alive/{consumer}")


def get_consumer_key(consumer: str) -> str:
    return f"state/consumers/{consumer}"


def get_claims_prefix(consumer: str) -> str:
    return f"claims/{consumer}/"


class Session:
    """Its requests wait through outages, and raise LeaseLost once the lease has ended."""

    def __init__(self, context: RecipeCallContext, lease: Lease) -> None:
        self.context, self.lease = context, lease
        self.name = f"{lease.id:x}"
        self.alive_key = get_alive_key(self.name)
        self.revision = 0
        """The revision of the latest response."""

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
        names = self.name, *former_names
        await self.commit_unless_later(
            Put(get_consumer_key(self.name), ""),
            *(Put(get_alive_key(one), about, lease=self.lease) for one in names),
        )

    async def commit_unless_later(self, *ops: TxnOp) -> CommitResult:
        """Raises InvalidRequest if a later release has taken over the store."""
        return refuse_if_later(await self.commit(*ops, when=[FORMAT_KEY.missing]), STORED_TASKS)

    async def commit(
        self, *ops: TxnOp, when: Sequence[TxnGuard] = (), otherwise: Sequence[TxnOp] = ()
    ) -> CommitResult:
        while True:
            try:
                result = await self.context.commit(*ops, when=when, otherwise=tuple(otherwise))
            except QuotaExceeded as error:  # giving up the lease would not help
                log.error("This worker is waiting for space: %s", error)
                await asyncio.sleep(SPACE_RETRY_SECONDS)
            else:
                self.revision = result.revision
                return result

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
