"""Write JSON to a client as fast as it reads, within its share of the event loop's time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from kvorum._common.errors import ErrorReporter
from kvorum._common.scheduler import FairScheduler
from kvorum._wire.http2.server.http_messages import ResponseWriter
from kvorum._wire.http2.server.memory_budget import MemoryAccount

MAX_BACKLOG_BYTES: Final = 64 * 1024
"""While more bytes than this wait for the client, no more JSON is created."""
_MESSAGE_OVERHEAD_BYTES: Final = 1024  # the size of a queued message's iterators


class ResponseBodyWriter:
    """The body of a response. Data is held back until `open` is called.

    ``client`` identifies whose share of the event loop's time is used, and ``account`` whose
    memory. ``report`` receives exceptions that the client did not cause. ``on_drained`` is called
    whenever everything was written. A message needs ``memory_factor`` times its size while it is
    converted.
    """

    def __init__(
        self,
        scheduler: FairScheduler,
        client: object,
        account: MemoryAccount,
        report: ErrorReporter,
        *,
        memory_factor: int = 1,
    ) -> None:
        self._memory_factor = memory_factor
        self._account = account
        self.on_drained: Callable[[], None] | None = None
        self.writer: ResponseWriter | None = None
        self._scheduler = scheduler
        self._client = client
        self._report_error = report
        # For each message, its encoded size and an iterator that produces its JSON.
        self._queue: deque[tuple[int, Iterator[bytes]]] = deque()
        self._queued_bytes = 0
        self._is_scheduled = False
        self._ended = False
        self._aborted = False

    @property
    def backlog(self) -> int:
        """The number of bytes that wait for the client. Messages are counted by their encoded
        size."""
        return self._queued_bytes + (0 if self.writer is None else self.writer.backlog)

    def enqueue(self, size: int, parts: Iterator[bytes]) -> None:
        """Write these parts after everything that was added before. Parts may be empty."""
        if not (self._ended or self._aborted):
            self._queue.append((size, parts))
            self._queued_bytes += size
            self._account.add_buffered(size * self._memory_factor + _MESSAGE_OVERHEAD_BYTES)
            self._schedule_write()

    def end(self) -> None:
        """End the response after everything that was added so far."""
        self._ended = True
        self._schedule_write()

    def abort(self) -> None:
        """Discard everything that was not written, and close the connection."""
        self._aborted = True
        self.discard_pending()
        if self.writer is not None:
            self.writer.abort()

    def discard_pending(self) -> None:
        """Discard everything that was not written, because the client has disconnected."""
        self._account.add_buffered(
            -self._queued_bytes * self._memory_factor - len(self._queue) * _MESSAGE_OVERHEAD_BYTES
        )
        self._queue.clear()
        self._queued_bytes = 0

    def open(self, writer: ResponseWriter) -> None:
        """Start writing, because the response headers were sent."""
        self.writer = writer
        writer.on_writable = self._schedule_write
        writer.on_cancel = self.discard_pending
        if self._aborted:
            writer.abort()
        self._schedule_write()

    def _schedule_write(self) -> None:
        if self.writer is not None and not self._is_scheduled and not self._aborted:
            self._is_scheduled = True
            self._scheduler.add(self._client, self)

    def step(self) -> bool:
        """Write the next part, and return whether more can be written now."""
        # `_schedule_write` does nothing during this call, which may add more data.
        self._is_scheduled = self._write_next_part()
        return self._is_scheduled

    def _write_next_part(self) -> bool:
        writer = self.writer
        assert writer is not None, "nothing is written before the headers"
        if writer.backlog > MAX_BACKLOG_BYTES or self._aborted:
            return False
        if self._queue:
            size, parts = self._queue[0]
            data = next(parts, None)
            if data is None:
                self._queue.popleft()
                self._queued_bytes -= size
                self._account.add_buffered(-size * self._memory_factor - _MESSAGE_OVERHEAD_BYTES)
            elif data:
                writer.write(data)
            return True
        if self._ended:
            writer.end()
            return False
        if self.on_drained is not None:
            self.on_drained()
        return bool(self._queue) or self._ended

    def fail(self, error: Exception) -> None:
        """Called when a step has raised an exception, which means that the JSON of a message is
        incomplete."""
        self._report_error("a JSON response", error)
        self.abort()
