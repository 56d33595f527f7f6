"""Prepares large deletes before they are proposed, while other writes can still overtake them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvorum.common.failures import log_failure
from kvorum.common.h2.server import Call
from kvorum.member.mvcc.store import Store
from kvorum.member.server.consensus.proposer import Proposer, break_off

MIN_KEYS: Final = 5000
"""Deleting fewer keys takes less than 20 ms even without preparation."""
PREPARE_SECONDS: Final = 1.0
"""After this long, a delete is proposed anyway. Others may keep writing to its range."""
KEEP_SECONDS: Final = 2.0
"""How long the result is kept for a request that is not applied, or takes its other branch."""


class LargeDeletes:
    """Prepares one delete at a time, which bounds the memory. See `mvcc.deletion`."""

    def __init__(self, store: Store, proposer: Proposer, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._proposer = proposer
        self._loop = loop
        self._range = (b"", b"")
        self._is_preparing = False
        self._timer: asyncio.TimerHandle | None = None

    def prepare(self, call: Call, key: bytes, end: bytes, propose: Callable[[], None]) -> None:
        """Prepare to delete a range, and then call ``propose``, unless the call was canceled. If
        another delete is being prepared, call it at once."""
        if self._is_preparing:
            propose()
            return
        self._discard()
        self._range, self._is_preparing = (key, end), True
        self._loop.call_soon(self._step, call, propose, self._loop.time() + PREPARE_SECONDS)

    def _step(self, call: Call, propose: Callable[[], None], deadline: float) -> None:
        # After the proposer, the store is closed, too.
        gives_up = call.done or self._proposer.closed is not None or self._loop.time() >= deadline
        try:
            if not (gives_up or self._store.index.prepare_delete(*self._range)):
                self._loop.call_soon(self._step, call, propose, deadline)
                return
            if not call.done:
                propose()
        except Exception as error:
            break_off(call, "a large delete", error, log_failure)
        self._is_preparing = False
        self._timer = self._loop.call_later(KEEP_SECONDS, self._discard)

    def _discard(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._store.index.discard_prepared(*self._range)
