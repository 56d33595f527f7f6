"""Decides which large requests may be received now, so that all that have started can finish.

A client interleaves its requests frame by frame. If it could send all of them at once, a thousand
half-received puts would fill the memory, and none could run. So a stream gets only a small window
(``Limits.request_window``), and a larger request is an `Upload`: its whole size is reserved before
the client may send the rest. Uploads that do not fit wait, round robin by connection.

A reservation would let a client block others by simply not sending. So one connection gets at most
a quarter of the bytes, and loses its reservations if it makes no progress while others wait.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.http2.server.memory_budget import ConnectionMemoryAccount, MemoryBudget

STALL_SECONDS: Final = 3.0
MIN_PROGRESS_BYTES: Final = 256 << 10
"""A connection that holds memory has stalled if it has not transferred this many bytes in
`STALL_SECONDS`."""
LONG_STALL_SECONDS: Final = 30.0
"""Replaces `STALL_SECONDS` if the client may not be to blame, for example because the server is not
reading the socket. It is not infinite, because a client can bring that about."""


class Upload:
    """A request of at most ``size`` bytes. ``on_admitted`` is called when the client may send the
    rest of it, and must not run any handlers. ``evict`` ends the request, and must call `close`."""

    def __init__(
        self,
        owner: ConnectionUploads,
        size: int,
        on_admitted: Callable[[], None],
        evict: Callable[[], None],
    ) -> None:
        self.owner = owner
        self.size = size
        self.on_admitted = on_admitted
        self.evict = evict
        self.is_admitted = False
        self.progress_at = 0.0

    @property
    def is_excused(self) -> bool:
        """Whether the upload waits for its turn, and its client has not wasted earlier turns."""
        return not self.is_admitted and not self.owner.has_stalled

    def start(self) -> None:
        """Join the queue. The upload may be admitted before this returns."""
        self.owner.add(self)

    def on_data(self, size: int) -> None:
        if self.is_admitted and size:
            self.progress_at = self.owner.on_data(size)

    def on_complete(self) -> None:
        """Keep the reservation until `close`, so that requests cannot arrive faster than they are
        handled. But if others have waited for a while, let them have it: the handler may be waiting
        for one of them."""
        self.evict = self.close

    def close(self) -> None:
        """Leave the queue, or give up the reservation."""
        self.owner.remove(self)
        # These refer to the request, and a cycle would keep it in memory.
        self.on_admitted = self.evict = _noop


def _noop() -> None:
    pass


class ConnectionUploads:
    """The uploads of one connection."""

    def __init__(self, queue: UploadQueue, account: ConnectionMemoryAccount) -> None:
        self.queue = queue
        self.account = account
        self.waiting: OrderedDict[Upload, None] = OrderedDict()
        self.admitted: dict[Upload, None] = {}
        self.reserved = 0
        self.waiting_since = 0.0
        self.progress_at = 0.0
        self.has_stalled = False
        """Whether the connection has not made progress since it last stalled."""
        self._received = 0  # since ``progress_at``

    def add(self, upload: Upload) -> None:
        if self.account.is_closed:
            return
        if self.account.is_peer:  # Raft's messages must not wait for clients
            upload.is_admitted = True
            upload.on_admitted()
            return
        if not self.waiting:
            self.waiting_since = self.queue.budget.clock()
        self.waiting[upload] = None
        self.queue.update(self)

    def remove(self, upload: Upload) -> None:
        self.waiting.pop(upload, None)
        if upload in self.admitted:
            del self.admitted[upload]
            self.reserved -= upload.size
            self.queue.reserved -= upload.size
        self.queue.update(self)

    def close(self) -> None:
        self.waiting.clear()  # first, so that none of them is admitted
        for upload in list(self.admitted):
            upload.close()
        self.queue.update(self)

    def admit(self, upload: Upload) -> None:
        upload.progress_at = now = self.queue.budget.clock()
        if not self.admitted:
            self.progress_at, self._received = now, 0
        del self.waiting[upload]
        self.admitted[upload] = None
        self.reserved += upload.size
        upload.is_admitted = True
        upload.on_admitted()

    def on_data(self, size: int) -> float:
        """Count received bytes, and return the current time."""
        now = self.queue.budget.clock()
        self._received += size
        if self._received >= MIN_PROGRESS_BYTES:
            self.progress_at, self._received, self.has_stalled = now, 0, False
        return now


class UploadQueue:
    """The uploads of all connections. ``reserved`` is the total size of the admitted ones."""

    def __init__(self, budget: MemoryBudget) -> None:
        self.budget = budget
        self.reserved = 0
        # Connections that wait for others' uploads, and not for their own. The first one is next.
        self._waiting: OrderedDict[ConnectionUploads, None] = OrderedDict()
        self._sending: dict[ConnectionUploads, None] = {}

    def update(self, changed: ConnectionUploads) -> None:
        """Admit the uploads that fit, after a connection's uploads have changed."""
        self._waiting[changed] = None
        if not changed.waiting:
            del self._waiting[changed]
        if not changed.admitted:
            self._sending.pop(changed, None)
        # A request needs several times its size once it runs.
        limit = self.budget.request_limit() // 4
        while self._waiting:
            connection = next(iter(self._waiting))
            upload = next(iter(connection.waiting), None)
            # An upload of any size fits if it is the only one.
            if upload is None or (
                connection.reserved and connection.reserved + upload.size > limit // 4
            ):
                del self._waiting[connection]
            elif self.reserved and self.reserved + upload.size > limit:
                return
            else:
                self._waiting.move_to_end(connection)
                self._sending[connection] = None
                self.reserved += upload.size
                connection.admit(upload)

    def evict_stalled(self, now: float) -> None:
        """End the uploads that make no progress, for as long as others wait for them."""
        for connection in list(self._sending):
            is_stalled = connection.account.has_waited_too_long(connection.progress_at, now)
            connection.has_stalled = connection.has_stalled or is_stalled
        if any(connection.has_stalled for connection in self._sending):
            # Those that have waited longest probably arrived with the stalled ones. Hundreds of
            # them, at `STALL_SECONDS` each, would keep a new client waiting for minutes.
            order = sorted(self._waiting, key=lambda c: (c.has_stalled, -c.waiting_since))
            self._waiting = OrderedDict((connection, None) for connection in order)
        for connection in list(self._sending):
            is_stalled = connection.account.has_waited_too_long(connection.progress_at, now)
            for upload in list(connection.admitted):
                others_wait = len(self._waiting) > (1 if connection in self._waiting else 0)
                # A slow client may send its uploads one after the other.
                is_abandoned = now - upload.progress_at >= LONG_STALL_SECONDS
                if (is_stalled and others_wait) or (
                    is_abandoned and (others_wait or connection.waiting)
                ):
                    upload.evict()
