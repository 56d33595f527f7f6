"""Receives changes from the server exactly once and in order, even across failures."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, repeat
from time import monotonic
from typing import Final

from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.aio.stream_primitives import (
    READABLE_AFTER_INTERRUPT,
    Flag,
    StreamHandle,
    cancel_orphaned_call,
    interrupt_read,
    read_message,
    wait_for_flag,
)
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.client.namespace import RequestRange
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.watch import (
    PROGRESS_REQUEST,
    NextWatchAction,
    WatchBatch,
    WatchPositionTracker,
)
from kvorum.client.plan import DeadlineExceeded
from kvorum.client.results import WatchEvent
from kvorum.client.timeline import Timeline

log: Final = logging.getLogger("kvorum.client")

_RECONNECT_DELAYS_SECONDS: Final = (0.05, 0.1, 0.2, 0.4, 0.8)
"""Seconds between attempts to reach a server. The last value is used for all further attempts."""


class WatchStream(WatchPositionTracker):
    """A stream of changes to a key range. Only one caller may `read`, but any may `close`.

    With ``reports_reconnects``, `read` also returns nothing after a new connection. The caller can
    then read its keys again, because a restore goes unnoticed if the revision has caught up.
    """

    def __init__(
        self,
        transport: Transport,
        view: SessionWithOptions,
        key_range: RequestRange,
        *,
        after: int | None = None,
        previous: bool = False,
        timeline: Timeline | None = None,
        reports_reconnects: bool = False,
    ) -> None:
        # This comes first because `__del__` reads it, even if an invalid ``after`` raises
        # ValueError below.
        self._call: StreamHandle | None = None
        super().__init__(view, key_range, after=after, previous=previous, timeline=timeline)
        self._transport = transport
        self._reports_reconnects = reports_reconnects
        self._closed = Flag()
        self._pid = os.getpid()

    async def start(self) -> int:
        """Connect to a server within the client's timeout. Return the position at which the changes
        start."""
        self._set_call(await self._transport.run(self.open_call()))
        return self.position

    async def read(self, deadline: float | None = None) -> WatchBatch[WatchEvent]:
        """Return the changes that have arrived since the last call, or nothing if the stream is
        closed. If there are none yet, wait for them, even during an outage. Raises DeadlineExceeded
        at ``deadline`` (monotonic clock)."""
        if self._pid != os.getpid():
            raise RuntimeError(
                "a watch cannot be used in a forked process; create a new watch in that process"
            )
        try:
            while not self._closed.is_set():
                self.check_not_restored()
                if self._call is None:
                    was_connected = self._last_response_at > 0
                    await self._reconnect(deadline)
                    if was_connected and self._reports_reconnects:
                        break
                    continue
                result = await self._read_response(self._call, deadline)
                if isinstance(result, list):
                    return result
                if result is NextWatchAction.REQUEST_PROGRESS:
                    await self._send_progress_request()
                elif result is NextWatchAction.RECONNECT:
                    self.cancel_call()
        except Error:
            self.cancel_call()  # the server leaves it open, so another read would wait forever
            raise
        return []

    async def _read_response(
        self, call: StreamHandle, deadline: float | None
    ) -> WatchBatch[WatchEvent] | NextWatchAction:
        due_at = self._progress_due_at
        try:
            return self.handle_response(await read_message(call, min(deadline or due_at, due_at)))
        except RpcError as error:
            if not self._closed.is_set():
                self.handle_failure(error)
            return NextWatchAction.RECONNECT
        except DeadlineExceeded:
            if deadline is not None and deadline < due_at:
                raise
        if await self._transport.run(self.should_request_progress(deadline)):
            return NextWatchAction.REQUEST_PROGRESS
        return NextWatchAction.READ

    async def request_progress(self) -> None:
        """Ask the server up to which revision it has sent everything. `read` then returns that
        revision."""
        self._is_progress_requested = True
        await self._send_progress_request()

    async def _send_progress_request(self) -> None:
        if self._call is not None:
            with suppress(RpcError):  # `read` notices, and opens another call
                await self._call.send(PROGRESS_REQUEST)

    def resume_after(self, position: int) -> None:
        """Read the changes after a position again, because an exception interrupted `read` and may
        have lost them."""
        if not READABLE_AFTER_INTERRUPT:
            self.cancel_call()
            self.rewind(position)

    async def _reconnect(self, deadline: float | None) -> None:
        for delay in chain(_RECONNECT_DELAYS_SECONDS, repeat(_RECONNECT_DELAYS_SECONDS[-1])):
            if deadline is not None and monotonic() >= deadline:
                raise DeadlineExceeded
            try:
                self._set_call(await self._transport.run(self.open_call(deadline)))
                return
            except (Unavailable, OutcomeUnknown) as error:
                if delay == _RECONNECT_DELAYS_SECONDS[0]:
                    log.warning("a watch is waiting for a server: %s", error)
            remaining = delay if deadline is None else max(deadline - monotonic(), 0)
            if await wait_for_flag(self._closed, min(delay, remaining)):
                return

    def _set_call(self, call: StreamHandle) -> None:
        self.cancel_call()
        self._call = call
        # This may have been closed while the call was being opened, when there was no call to
        # cancel.
        if self._closed.is_set():
            self.cancel_call()

    def cancel_call(self) -> None:
        """Stop receiving changes for now. The next `read` continues."""
        call, self._call = self._call, None
        if call is not None:
            call.cancel()

    def close(self) -> None:
        """Stop receiving changes. Anyone waiting in `read` gets an empty result."""
        self._closed.set()
        # `cancel_call` would be wrong here. In the blocking client, another thread may be reading
        # from the call's connection and would not notice. In a fork, the connection belongs to the
        # parent.
        call = self._call
        if call is not None and self._pid == os.getpid():
            interrupt_read(call)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return  # modules may be gone already, and the sockets end with the process
        if self._call is not None and self._pid == os.getpid():
            cancel_orphaned_call(self._call)
