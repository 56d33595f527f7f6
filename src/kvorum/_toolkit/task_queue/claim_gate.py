"""Stops a consumer from claiming while the store is short of space."""

from __future__ import annotations

from time import monotonic
from typing import Final

from kvorum._toolkit.layouts.task_queues import BODIES
from kvorum._toolkit.space import Level, plan_usage
from kvorum._toolkit.task_queue.backlog import get_stored_size
from kvorum._toolkit.task_queue.session import Session
from kvorum.client import QuotaExceeded

_MIN_VALID_SECONDS: Final = 1.0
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
        await self._session.context.retry_while_unavailable(self._check, QuotaExceeded)

    async def _check(self) -> None:
        if not await self._may_claim():
            raise QuotaExceeded(
                f"this worker takes no more tasks until less than {Level.CLAIMS.value:.0%} of the"
                " quota is in use. Let results expire sooner, or run"
                " `kvorumctl config set quota-backend-bytes`"
            )

    async def _may_claim(self) -> bool:
        usage = await self._session.context.run(plan_usage)
        if (excess := -usage.get_room(Level.CLAIMS)) <= 0:
            return True
        if (started_at := monotonic()) >= self._counted_until:
            self._is_full_of_backlog = await self._has_backlog_of(excess)
            seconds = _PAUSE_FACTOR * (monotonic() - started_at)
            self._counted_until = monotonic() + max(seconds, _MIN_VALID_SECONDS)
        return self._is_full_of_backlog

    async def _has_backlog_of(self, size: float) -> bool:
        """Return whether the unfinished messages take at least this many bytes."""
        async for body in self._session.scan(BODIES):
            size -= get_stored_size(body.key)
            if size <= 0:
                return True
        return False
