"""Decides which large requests may be received now, so that all that have started can finish.

A client interleaves its requests frame by frame. If it could send all of them at once, a thousand
half-received puts would fill the memory, and none could run. So a stream gets only a small window
(``Limits.request_window``), and a larger request is an `Upload`: its whole size is reserved before
the client may send the rest. Uploads that do not fit wait, round robin by connection.

A reservation would let a client block others by simply not sending. So one connection gets at most
a quarter of the bytes. And if the reserved bytes arrive slowly while others wait, old reservations
stop counting. Those uploads may still finish. What they have sent is buffered memory like any
other, which `MemoryBudget` takes back from stalled calls if it is needed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.http2.server.memory_budget import MemoryAccount, MemoryBudget

STALL_SECONDS: Final = 3.0
"""How long a client may hold memory without progress while others wait for it."""
LONG_STALL_SECONDS: Final = 30.0
"""Replaces `STALL_SECONDS` if the client may not be to blame, for example because the server is not
reading the socket. It is not infinite, because a client can bring that about."""
_TURNOVER_SECONDS: Final = 12.0
"""Uploads are slow if the reserved bytes would take longer than this to arrive."""


class Upload:
    """A request of at most ``size`` bytes. ``on_admitted`` is called when the client may send the
    rest of it, and must not run any handlers."""

    def __init__(
        self, owner: ConnectionUploads, size: int, on_admitted: Callable[[], None]
    ) -> None:
        self.owner = owner
        self.size = size
        self.on_admitted = on_admitted
        self.is_admitted = False
        self.is_counted = False  # in `UploadQueue.reserved`
        self.admitted_at = 0.0
        self.progress_at = 0.0

    @property
    def is_excused(self) -> bool:
        """Whether the upload waits for its turn, and its client is not wasting an earlier one."""
        account = self.owner.account
        return not self.is_admitted and not (
            self.owner.admitted and account.is_stalled(account.budget.clock())
        )

    def start(self) -> None:
        """Join the queue. The upload may be admitted before this returns."""
        self.owner.add(self)

    def on_data(self, size: int) -> None:
        queue = self.owner.queue
        self.progress_at = queue.budget.clock()
        if self.is_counted:
            queue.received += size

    def close(self) -> None:
        """Leave the queue, or give up the reservation. Call this only when the request is handled,
        so that requests cannot arrive faster than that."""
        self.owner.remove(self)
        self.on_admitted = _noop  # a cycle would keep the request in memory


def _noop() -> None:
    pass


class ConnectionUploads:
    """The uploads of one connection."""

    def __init__(self, queue: UploadQueue, account: MemoryAccount) -> None:
        self.queue = queue
        self.account = account
        self.waiting: OrderedDict[Upload, None] = OrderedDict()
        self.admitted: dict[Upload, None] = {}
        self.reserved = 0
        self.waiting_since = 0.0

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
            self.queue.stop_counting(upload)
        self.queue.update(self)

    def close(self) -> None:
        self.waiting.clear()  # first, so that none of them is admitted
        for upload in list(self.admitted):
            upload.close()
        self.queue.update(self)

    def admit(self, upload: Upload) -> None:
        upload.admitted_at = upload.progress_at = self.queue.budget.clock()
        if not self.admitted:
            self.account.record_progress()  # until now, the client had to wait
        del self.waiting[upload]
        self.admitted[upload] = None
        self.reserved += upload.size
        upload.is_admitted = upload.is_counted = True
        upload.on_admitted()


class UploadQueue:
    """The uploads of all connections. ``reserved`` is the total size of those that count, and
    ``received`` what they have sent since the last `expire_reservations`."""

    def __init__(self, budget: MemoryBudget) -> None:
        self.budget = budget
        self.reserved = 0
        self.received = 0
        self.waiting: OrderedDict[ConnectionUploads, None] = OrderedDict()
        """Connections that wait for others' uploads, and not for their own. The first is next."""
        self._sending: dict[ConnectionUploads, None] = {}
        self._checked_at = budget.clock()

    def stop_counting(self, upload: Upload) -> None:
        if upload.is_counted:
            upload.is_counted = False
            self.reserved -= upload.size

    def update(self, changed: ConnectionUploads) -> None:
        """Admit the uploads that fit, after a connection's uploads have changed."""
        self.waiting[changed] = None
        if not changed.waiting:
            del self.waiting[changed]
        if not changed.admitted:
            self._sending.pop(changed, None)
        self._admit_uploads()

    def _admit_uploads(self) -> None:
        # A request needs several times its size once it runs.
        limit = self.budget.request_limit() // 4
        while self.waiting:
            connection = next(iter(self.waiting))
            upload = next(iter(connection.waiting), None)
            # An upload of any size fits if it is the only one.
            if upload is None or (
                connection.reserved and connection.reserved + upload.size > limit // 4
            ):
                del self.waiting[connection]
            elif self.reserved and self.reserved + upload.size > limit:
                return
            else:
                self.waiting.move_to_end(connection)
                self._sending[connection] = None
                self.reserved += upload.size
                connection.admit(upload)

    def expire_reservations(self, now: float) -> None:
        """Keep slow uploads from blocking others."""
        seconds = now - self._checked_at
        if seconds < 1:
            return
        is_slow = bool(self.waiting) and self.received / seconds < self.reserved / _TURNOVER_SECONDS
        self._checked_at, self.received = now, 0
        if is_slow:
            self.waiting = OrderedDict.fromkeys(sorted(self.waiting, key=_get_admission_priority))
        for connection in list(self._sending):
            for upload in list(connection.admitted):
                if now - upload.progress_at >= LONG_STALL_SECONDS:
                    upload.close()  # or it would block its own connection forever
                elif is_slow and connection.account.has_waited_too_long(upload.admitted_at, now):
                    self.stop_counting(upload)
        self._admit_uploads()


def _get_admission_priority(connection: ConnectionUploads) -> tuple[bool, int, float]:
    """Put those first that are least likely to waste their turn. A large reservation costs an
    attacker no more than a small one. And those that have waited longest probably arrived with the
    slow ones: hundreds of them would keep a new client waiting for minutes."""
    upload = next(iter(connection.waiting), None)
    size = 0 if upload is None else upload.size
    return bool(connection.admitted), size, -connection.waiting_since
