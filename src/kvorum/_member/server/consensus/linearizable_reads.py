"""Linearizable reads, using ReadIndex (Raft thesis, section 6.4).

All reads that arrive together share one request to Raft for the current commit index. Once the
entries up to that index have been applied here, the reads see everything that was committed before
they were made. In a cluster, the leader must first contact the other members, so this takes a round
trip. Reads that arrive in the meantime form the next batch.

In each event loop iteration, reads are served for only a few milliseconds. If more reads are
waiting, they run round robin, so a client with one read does not wait for a thousand reads of
another.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Any, Final

from kvorum._common import errors
from kvorum._common.errors import EtcdError, status_for_exception
from kvorum._common.fair_queue import FairQueue, identify_client
from kvorum._common.log import get_logger
from kvorum._common.request_error_log import format_truncated_error
from kvorum._common.types import Index
from kvorum._member.server.consensus.proposer import Caller, noop, send_error

ReadHandler = Callable[[Any, Any], None]
"""Serves a read: called with the request and its caller."""
ReadFailedCallback = Callable[[Any, float], None]
"""Called for a read that fails, with its request and the seconds that it has waited."""
PendingRead = tuple[ReadHandler, Any, Caller, float]
"""A read: its function, request and caller, and the time at which its batch was started."""

RETRY_INTERVAL_SECONDS: Final = 0.5
"""Seconds after which a read index is requested again, because messages to the leader may get
lost."""
TIME_SLICE_SECONDS: Final = 0.002
"""Time limit for serving reads in one event loop iteration. At least one read is served."""

lg = get_logger(__name__)


class _ReadIndexBatch:
    """Reads that share one ReadIndex. ``contexts`` has the ID of each request for it, and
    ``index`` is the first result."""

    def __init__(self, reads: list[PendingRead], started_at: float) -> None:
        self.contexts: list[bytes] = []
        self.reads = reads
        self.started_at = started_at
        self.requested_at = started_at
        self.index: Index | None = None


class LinearizableReadQueue:
    """Holds back reads until this member's state is new enough.

    The owner sets ``request_read_index`` and ``wake``. ``request_read_index`` sends a ReadIndex
    request with a context, and the response arrives through `on_read_index_response`. ``wake`` is
    called when the first read of a batch arrives, so that the owner calls `maybe_send_read_index`.
    It is also called when there was not enough time to serve all reads, so that the owner calls
    `serve_ready_reads` again.

    While a read is being served, ``wait_seconds`` is the time that it has waited, in seconds.
    ``on_read_failed`` is called for reads that fail.
    """

    def __init__(
        self,
        *,
        next_id: Callable[[], int],
        clock: Callable[[], float],
        on_read_failed: ReadFailedCallback = noop,
        time_slice: float = TIME_SLICE_SECONDS,
    ) -> None:
        self.failed = 0
        self.slow = 0
        self.closed: type[EtcdError] | None = None
        self.wait_seconds = 0.0
        self._on_read_failed = on_read_failed
        self._next_id = next_id
        self.request_read_index: Callable[[bytes], None] = noop
        self.wake: Callable[[], None] = noop
        self.is_state_current: Callable[[], bool] = lambda: False
        """Whether Raft would confirm the applied state at once. Never, unless the owner sets it."""
        self._clock = clock
        self._next_batch: list[PendingRead] = []
        self._next_batch_started_at = 0.0  # when the first of these arrived
        self._batches: deque[_ReadIndexBatch] = deque()
        self._pending_count = 0
        self._last_client = 0  # only its ID, so that a closed connection can be freed
        self._time_slice = time_slice
        self._now = 0.0  # when the current time slice started
        # Reads that were confirmed, but could not be served yet for lack of time.
        self._backlog: FairQueue[PendingRead] = FairQueue()

    @property
    def is_awaiting_read_index(self) -> bool:
        """Whether a ReadIndex request is waiting for Raft's response."""
        return bool(self._batches) and self._batches[-1].index is None

    def can_skip(self, caller: object) -> bool:
        """Whether to serve a read right away instead. If clients take turns, they are better off
        with batches, which wake them less often."""
        previous, self._last_client = self._last_client, id(identify_client(caller))
        return (
            previous == self._last_client
            and not self._pending_count
            and self.closed is None
            and self.is_state_current()
        )

    def read(self, handler: ReadHandler, request: Any, caller: Caller) -> None:
        """Call ``handler(request, caller)`` once this member's state is new enough. If that is not
        possible, the caller receives an error."""
        if self.closed is not None:
            send_error(caller, self.closed)
            return
        self._pending_count += 1
        # Read the clock only once per batch.
        if not self._next_batch:
            self._next_batch_started_at = self._clock()
            self.wake()
        self._next_batch.append((handler, request, caller, self._next_batch_started_at))

    def maybe_send_read_index(self) -> None:
        """Request a read index for all reads that were collected, unless a request is still in
        flight. Reads that arrive in the meantime share the next one."""
        if self._next_batch and not self.is_awaiting_read_index:
            self._send_read_index()

    def _send_read_index(self) -> None:
        """Request a read index for the newest batch, always with a new ID.

        Leaders of etcd 3.5 and 3.6 match acknowledgments by that ID. If it were used twice, a late
        acknowledgment could confirm reads at a deposed leader (etcd#21399).
        """
        if self._next_batch:
            self._batches.append(_ReadIndexBatch(self._next_batch, self._next_batch_started_at))
            self._next_batch = []
        # Eight bytes, as in etcd: an etcd leader returns them unchanged.
        context = self._next_id().to_bytes(8, "big")
        self._batches[-1].contexts.append(context)
        self.request_read_index(context)

    def retry_read_index(self) -> None:
        """Request the read index again, for all batches. This is needed, for example, if the leader
        has changed and the request may be lost. Reads collected in the meantime are included."""
        if not self.is_awaiting_read_index:
            return
        now = self._clock()
        for batch in self._batches:
            batch.requested_at = now
        # One request is enough, because the response confirms all earlier batches.
        self._send_read_index()

    def on_read_index_response(self, context: bytes, index: Index) -> None:
        """Handle Raft's response: the reads of this batch, and of all earlier ones, may see the
        state at ``index``. A response for an unknown context is ignored, because its batch was
        abandoned, or confirmed by another response."""
        if not any(context in batch.contexts for batch in self._batches):
            return
        # An index that is new enough for this batch is also new enough for all earlier ones.
        for batch in self._batches:
            if batch.index is None:
                batch.index = index
            if context in batch.contexts:
                break

    def serve_ready_reads(self, applied: Index) -> None:
        """Serve the reads whose index has been applied, until the time slice ends. If any are left,
        the owner is woken again."""
        if not self._pending_count:
            return
        batches = self._batches
        ready: list[PendingRead] = []
        while batches and batches[0].index is not None and batches[0].index <= applied:
            ready += batches.popleft().reads
        backlog = self._backlog
        if not (ready or backlog):
            return
        self._now = self._clock()
        # The owner's clock may be simulated. This limits the real time for which the event loop is
        # blocked.
        deadline = perf_counter() + self._time_slice
        # Reads left over from an earlier time slice come before the new ones. Otherwise, they might
        # starve.
        must_serve_backlog = must_defer = len(backlog) > 0
        for read in ready:
            if must_defer:
                backlog.put(identify_client(read[2]), read)
            else:
                self._serve_read(read)
                must_defer = perf_counter() >= deadline
        while backlog and (must_serve_backlog or perf_counter() < deadline):
            must_serve_backlog = False
            self._serve_read(backlog.pop())
        self.wait_seconds = 0.0
        assert self._pending_count >= len(backlog), (self._pending_count, len(backlog))
        if backlog:
            self.wake()

    def _serve_read(self, read: PendingRead) -> None:
        self._pending_count -= 1
        handler, request, caller, started_at = read
        self.wait_seconds = self._now - started_at
        try:
            handler(request, caller)
        except Exception as error:
            # A read changes nothing, so a bug need not stop the member.
            lg.error(
                "failed to serve a read",
                request=type(request).__name__,
                error=format_truncated_error(error),
            )
            caller.fail(*status_for_exception(error))

    def retry_or_time_out(self, now: float, timeout: float) -> None:
        """Repeat requests to Raft that got no response, and fail the reads that are older than
        ``timeout`` seconds."""
        batches = self._batches
        while batches and now - batches[0].started_at >= timeout:
            self.failed += 1
            self._fail_reads(batches.popleft().reads, errors.Timeout)
        if not self.is_awaiting_read_index:
            if self._next_batch:
                self.wake()
        elif now - batches[-1].requested_at >= RETRY_INTERVAL_SECONDS:
            self.slow += 1
            self.retry_read_index()

    def close(self, error: type[EtcdError]) -> None:
        """Fail all waiting reads, and all future ones."""
        self.closed = error
        # As a batch, these fail like the others.
        if self._next_batch:
            self._batches.append(_ReadIndexBatch(self._next_batch, 0.0))
            self._next_batch = []
        while self._batches:
            self._fail_reads(self._batches.popleft().reads, error)
        while self._backlog:
            self._fail_reads([self._backlog.pop()], error)
        # Every read that was added has been removed.
        assert self._pending_count == 0, self._pending_count

    def _fail_reads(self, reads: Sequence[PendingRead], error: type[EtcdError]) -> None:
        self._pending_count -= len(reads)
        now = self._clock()
        for _, request, caller, started_at in reads:
            self._on_read_failed(request, now - started_at)
            send_error(caller, error)
