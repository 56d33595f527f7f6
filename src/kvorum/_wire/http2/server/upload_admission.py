"""Decides which large requests may be received now, so that all that have started can finish.

A client interleaves its requests frame by frame. If it could send all of them at once, a thousand
half-received puts would fill the memory, and none could run. So a stream gets only a small window
(``Limits.request_window``), and a larger request is an `Upload`: its whole size is reserved before
the client may send the rest. Uploads that do not fit wait, round robin by connection.

A reservation would let a client block others by simply not sending. So one connection gets at most
a quarter of the bytes. And if the reserved bytes arrive slowly while others wait, old reservations
stop counting. Those uploads may still finish. What they have sent is buffered memory like any
other, which `MemoryBudget` takes back from stalled calls if it is needed.

Not every sender can reorder its streams. A load balancer may forward frames in the order in which
they arrive, so that the admitted uploads are stuck behind one that waits (head-of-line blocking).
Such a connection needs all its uploads admitted together. They get the memory that is spare, and do
not count toward the queue's limits, so pretending to be blocked only delays other such connections.

A PING tells a blocked connection from a client that has only paused. If a blocked connection has
been next in line for 30 seconds, it may send without reservations, and its requests are refused if
the memory runs out. An HTTP/1.1 body waits in the same queue, and its socket is not read meanwhile.

For clients, a request above 64 KiB takes one more round trip. If the uploads of a blocked
connection do not fit together, and none makes progress for 30 seconds, some get RESOURCE_EXHAUSTED.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget

STALL_SECONDS: Final = 3.0
"""How long a client may hold memory without progress while others wait for it."""
LONG_STALL_SECONDS: Final = 30.0
"""Replaces `STALL_SECONDS` if the client may not be to blame, for example because the server is not
reading the socket. It is not infinite, because a client can bring that about."""
_TURNOVER_SECONDS: Final = 12.0
"""Uploads are slow if the reserved bytes would take longer than this to arrive."""
_BLOCKED_SECONDS: Final = 0.5
"""After this long without data for its admitted uploads, a connection may be blocked by its other
uploads. It is short because all its calls are stuck meanwhile."""


class Upload:
    """A request of at most ``size`` bytes. ``on_admitted`` is called when the client may send the
    rest of it, and must not run any handlers."""

    def __init__(
        self, owner: ConnectionUploads, size: int, on_admitted: Callable[[], None]
    ) -> None:
        self.owner = owner
        self.size = size
        self.missing = size  # an upper bound for the bytes that have yet to arrive
        self.on_admitted = on_admitted
        self.is_admitted = False
        self.is_counted = False  # in `UploadQueue.reserved`
        self.admitted_at = 0.0
        self.progress_at = 0.0
        self.renewed_at = 0.0  # when the reservation was extended without progress

    @property
    def is_excused(self) -> bool:
        """Whether the upload waits for its turn, and its client is not wasting an earlier one."""
        account = self.owner.account
        return not self.is_admitted and not (
            self.owner.admitted and account.is_stalled(account.budget.clock())
        )

    @property
    def is_guaranteed(self) -> bool:
        """Whether the upload may continue even if the memory runs out."""
        return self.is_counted or self.owner.account.is_peer

    def has_expired(self, now: float) -> bool:
        return now - max(self.progress_at, self.renewed_at) >= LONG_STALL_SECONDS

    def start(self) -> None:
        """Join the queue. The upload may be admitted before this returns."""
        self.owner.add(self)

    def on_data(self, size: int, *, is_last: bool = False) -> None:
        queue = self.owner.queue
        self.missing = 0 if is_last else max(0, self.missing - size)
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
        self.was_blocked = False
        self.send_ping: Callable[[], None] = _noop
        self._pinged_at = -1.0
        self._acked_at: float | None = None

    def on_ping_ack(self) -> None:
        self._acked_at = self.queue.budget.clock()

    def check_blocked(self, now: float) -> bool:
        """Return whether the data of the admitted uploads is stuck behind that of the waiting ones.
        The first time, this takes a PING, which a client that has only paused does not answer."""
        if not self.waiting or not any(upload.missing for upload in self.admitted):
            return False
        progress_at = max(upload.progress_at for upload in self.admitted)
        excused_at = max(self.account.held_back_at, self.queue.budget.lagged_at)
        if now - max(progress_at, excused_at) < _BLOCKED_SECONDS:
            return False
        if not self.was_blocked and self._pinged_at <= progress_at:
            self._pinged_at, self._acked_at = now, None
            self.send_ping()
        if self._acked_at is not None and now - self._acked_at >= _BLOCKED_SECONDS:
            self.was_blocked = True
        return self.was_blocked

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
        if self.was_blocked and len(self.waiting) == 1:  # do not wait for it to happen again
            self.queue.admit_with_spare_memory(self, _estimate_missing_memory(self.waiting))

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
        upload.is_admitted = True
        upload.on_admitted()

    def admit_all(self) -> None:
        for upload in list(self.waiting):
            self.admit(upload)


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
        self._unblocked: set[ConnectionUploads] = set()  # those that have used spare memory
        self._spare = 0  # the memory that blocked connections may get until the next check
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
            self._unblocked.discard(changed)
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
                upload.is_counted = True
                connection.admit(upload)

    def admit_with_spare_memory(self, connection: ConnectionUploads, size: int) -> None:
        """Admit all uploads of a connection if ``size`` bytes are spare. Admitting only some would
        use up memory without letting any of them finish."""
        if size <= self._spare and self._lets_largest_finish(connection):
            self._spare -= size
            self._unblocked.add(connection)
            self._sending[connection] = None
            connection.admit_all()
            self.update(connection)

    def _lets_largest_finish(self, connection: ConnectionUploads) -> bool:
        """Whether all but one of the unblocked connections stay small if this one is admitted. A
        new request can block any of them again. If they had divided the memory evenly, each would
        then wait for the others."""
        sizes = [other.reserved for other in self._unblocked if other is not connection]
        if connection.reserved >= max(sizes, default=0):
            return True
        sizes.append(connection.reserved + sum(upload.size for upload in connection.waiting))
        return sum(sizes) - max(sizes) <= self.budget.shares.minor_blocked_uploads

    def unblock_connections(self, now: float) -> None:
        """Divide the spare memory among the blocked connections, longest wait first."""
        budget = self.budget
        self._spare = budget.shares.blocked_uploads - budget.used - budget.unreturned_heap_bytes(0)
        blocked: list[ConnectionUploads] = []
        for connection in self._sending:
            if connection.check_blocked(now):
                blocked.append(connection)
            else:
                self._spare -= _estimate_missing_memory(connection.admitted)
        has_advanced = False
        for connection in sorted(blocked, key=lambda other: other.waiting_since):
            admitted = connection.admitted
            if has_advanced:  # its turn is getting closer
                for upload in admitted:
                    upload.renewed_at = now
            size = _estimate_missing_memory([*admitted, *connection.waiting])
            self.admit_with_spare_memory(connection, size)
            if connection.waiting and any(upload.has_expired(now) for upload in admitted):
                # They may never fit. Without reservations, some fail and the others can finish.
                connection.admit_all()
                connection.close()
                self._spare = 0
            has_advanced = has_advanced or not connection.waiting

    def count_unblocked_bytes(self, now: float) -> int:
        """Return the buffered bytes of connections that were blocked, and now make progress."""
        return sum(
            connection.account.buffered
            for connection in self._unblocked
            if not connection.account.is_stalled(now)
        )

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
                if upload.has_expired(now):
                    upload.close()  # or it would block its own connection forever
                elif is_slow and connection.account.has_waited_too_long(upload.admitted_at, now):
                    self.stop_counting(upload)
        self._admit_uploads()


def estimate_buffer_memory(size: int) -> int:
    """Add a quarter, for the holes that the pieces of large requests leave in the heap."""
    return size * 5 // 4


def _estimate_missing_memory(uploads: Iterable[Upload]) -> int:
    return estimate_buffer_memory(sum(upload.missing for upload in uploads))


def _get_admission_priority(connection: ConnectionUploads) -> tuple[bool, int, float]:
    """Put those first that are least likely to waste their turn. A large reservation costs an
    attacker no more than a small one. And those that have waited longest probably arrived with the
    slow ones: hundreds of them would keep a new client waiting for minutes."""
    upload = next(iter(connection.waiting), None)
    size = 0 if upload is None else upload.size
    return bool(connection.admitted), size, -connection.waiting_since
