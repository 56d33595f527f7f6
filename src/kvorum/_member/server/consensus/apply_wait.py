"""Lets coroutines wait until this member has applied an entry."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from kvorum._common import errors
from kvorum._common.types import Index
from kvorum._member.server.consensus.applied_feed import AppliedBatch, AppliedFeed
from kvorum._member.server.consensus.raftnode import RaftNode

if TYPE_CHECKING:
    from kvorum._member.server.consensus.interfaces import LogApplier

APPLY_TIMEOUT_SECONDS: Final = 1.0
"""Maximum time to wait, in seconds, as in etcd."""


class ApplyWaiter:
    """Waits until entries are applied. First call `is_caught_up`, which is cheap, and await
    `wait_until_caught_up` only if it returns false. It subscribes to applied batches only while a
    coroutine is waiting."""

    def __init__(self, raft: RaftNode, applier: LogApplier, feed: AppliedFeed) -> None:
        self._feed = feed
        self._raft = raft
        self._applier = applier
        self._waiters: list[tuple[Index, asyncio.Event]] = []

    def is_caught_up(self) -> bool:
        """Whether all entries known to be committed have been applied."""
        return self._applier.index >= self._raft.committed

    async def wait_until_caught_up(self) -> None:
        """Return once all entries that were known to be committed at the time of the call have been
        applied.

        Raises:
            errors.TimeoutWaitAppliedIndex: it took more than `APPLY_TIMEOUT_SECONDS` seconds.
        """
        await self.wait_for_index(self._raft.committed)

    async def wait_for_index(self, index: Index) -> None:
        """Return once the entry at an index has been applied. Raises the same error as
        `wait_until_caught_up`."""
        if self._applier.index >= index:
            return
        waiter = (index, asyncio.Event())
        # Subscribe only while a coroutine is waiting: a subscriber is called for every batch, and
        # there is almost never anything to wake.
        if not self._waiters:
            self._feed.subscribe(self)
        self._waiters.append(waiter)
        # A member with a slow backend may be far behind. In that case its client should try another
        # member.
        try:
            async with asyncio.timeout(APPLY_TIMEOUT_SECONDS):
                await waiter[1].wait()
        except TimeoutError:
            raise errors.TimeoutWaitAppliedIndex from None
        finally:
            self._waiters.remove(waiter)
            if not self._waiters:
                self._feed.unsubscribe(self)

    def on_applied(self, batch: AppliedBatch) -> None:
        """Wake the coroutines whose entry has now been applied."""
        del batch
        self.reload_state()

    def reload_state(self) -> None:
        """Wake the coroutines whose entry has now been applied."""
        index = self._applier.index
        for target, event in self._waiters:
            if target <= index:
                event.set()
