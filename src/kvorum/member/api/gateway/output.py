"""Write JSON to a client as fast as it reads, within its share of the event loop's time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from kvorum.common.errors import Report
from kvorum.common.h2.server.budget import Account
from kvorum.common.h2.server.http import ResponseWriter
from kvorum.member.api.shares import Shares

MOST_UNREAD: Final = 64 * 1024
"""While more bytes than this wait for the client, no more JSON is created."""
_MESSAGE_OVERHEAD: Final = 1024  # the bytes of the iterators for a waiting message


class Output:
    """The body of a response. Data is held back until `open` is called.

    ``client`` identifies whose share of the event loop's time is used, and ``account`` whose
    memory. ``report`` receives exceptions that the client did not cause. ``on_drained`` is called
    whenever everything was written. A message needs ``copies`` times its size while it is
    converted.
    """

    def __init__(
        self, shares: Shares, client: object, account: Account, report: Report, *, copies: int = 1
    ) -> None:
        self._copies = copies
        self._account = account
        self.on_drained: Callable[[], None] | None = None
        self.answer: ResponseWriter | None = None
        self._shares = shares
        self._client = client
        self._report = report
        # For each message, its encoded size and an iterator that produces its JSON.
        self._waiting: deque[tuple[int, Iterator[bytes]]] = deque()
        self._size = 0
        self._is_busy = False
        self._ended = False
        self._aborted = False

    @property
    def backlog(self) -> int:
        """The number of bytes that wait for the client. Messages are counted by their encoded
        size."""
        return self._size + (0 if self.answer is None else self.answer.backlog)

    def put(self, size: int, parts: Iterator[bytes]) -> None:
        """Write these parts after everything that was added before. Parts may be empty."""
        if not (self._ended or self._aborted):
            self._waiting.append((size, parts))
            self._size += size
            self._account.buffer(size * self._copies + _MESSAGE_OVERHEAD)
            self._go_on()

    def end(self) -> None:
        """End the response after everything that was added so far."""
        self._ended = True
        self._go_on()

    def abort(self) -> None:
        """Discard everything that was not written, and close the connection."""
        self._aborted = True
        self.drop()
        if self.answer is not None:
            self.answer.abort()

    def drop(self) -> None:
        """Discard everything that was not written, because the client has disconnected."""
        self._account.buffer(-self._size * self._copies - len(self._waiting) * _MESSAGE_OVERHEAD)
        self._waiting.clear()
        self._size = 0

    def open(self, answer: ResponseWriter) -> None:
        """Start writing, because the response headers were sent."""
        self.answer = answer
        answer.on_writable = self._go_on
        answer.on_cancel = self.drop
        if self._aborted:
            answer.abort()
        self._go_on()

    def _go_on(self) -> None:
        if self.answer is not None and not self._is_busy and not self._aborted:
            self._is_busy = True
            self._shares.add(self._client, self)

    def step(self) -> bool:
        """Write the next part, and return whether more can be written now."""
        # `_go_on` does nothing during this call, which may add more data.
        self._is_busy = self._advance()
        return self._is_busy

    def _advance(self) -> bool:
        answer = self.answer
        assert answer is not None, "nothing is written before the headers"
        if answer.backlog > MOST_UNREAD or self._aborted:
            return False
        if self._waiting:
            size, parts = self._waiting[0]
            data = next(parts, None)
            if data is None:
                self._waiting.popleft()
                self._size -= size
                self._account.buffer(-size * self._copies - _MESSAGE_OVERHEAD)
            elif data:
                answer.write(data)
            return True
        if self._ended:
            answer.end()
            return False
        if self.on_drained is not None:
            self.on_drained()
        return bool(self._waiting) or self._ended

    def fail(self, error: Exception) -> None:
        """Called when a step has raised an exception, which means that the JSON of a message is
        incomplete."""
        self._report("a JSON response", error)
        self.abort()
