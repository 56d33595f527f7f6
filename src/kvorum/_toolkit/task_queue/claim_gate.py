"""Stops a consumer from claiming while the store is short of space."""

from __future__ import annotations

import asyncio
from functools import partial
from time import monotonic
from typing import Final

from kvorum._toolkit.space import Level, get_usage_async
from kvorum._toolkit.task_queue.backlog import get_stored_size
from kvorum._toolkit.task_queue.session import SPACE_RETRY_SECONDS, Session, log

_PAUSE_FACTOR: Final = 10
"""A count of the backlog is valid for this many times as long as it took."""


class ClaimGate:
    """It stays open if the backlog is what fills the store, because only running that can free the
    space. Running tasks still stop at the end of the reserve."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._is_full_of_backlog = False
        self._counted_until = 0.0

    async def wait_for_space(self) -> None:
        if await self._may_claim():
            return
        log.warning(
            "This worker takes no more tasks until less than %.0f%% of the store's quota is in use."
            " Let results expire sooner, or run `kvorumctl config set quota-backend-bytes`",
            Level.CLAIMS * 100,
        )
        while not await self._may_claim():  # noqa: ASYNC110
            await asyncio.sleep(SPACE_RETRY_SECONDS)
        log.warning("The store has space again, so this worker takes tasks")

    async def _may_claim(self) -> bool:
        context = self._session.context
        usage = await context.retry_while_unavailable(partial(get_usage_async, context.db))
        if (excess := -usage.get_room(Level.CLAIMS)) <= 0:
            return True
        if (started_at := monotonic()) >= self._counted_until:
            self._is_full_of_backlog = await self._has_backlog_of(excess)
            seconds = _PAUSE_FACTOR * (monotonic() - started_at)
            self._counted_until = monotonic() + max(seconds, SPACE_RETRY_SECONDS)
        return self._is_full_of_backlog

    async def _has_backlog_of(self, size: float) -> bool:
        """Return whether the unfinished messages take at least this many bytes."""
        async for body in self._session.scan("bodies/"):
            size -= get_stored_size(body.key)
            if size <= 0:
                return True
        return False
