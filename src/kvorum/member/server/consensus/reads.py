"""Linearizable reads, using ReadIndex (Raft thesis, section 6.4).

All reads that arrive together share one request to Raft for the current commit index. Once the
entries up to that index have been applied here, the reads see everything that was committed before
they were made. In a cluster, the leader must first contact the other members, so this takes a round
trip. Reads that arrive in the meantime form the next batch.

In each turn of the event loop, reads are served for only a few milliseconds. If more reads are
waiting, clients take turns, so that a client with one read does not wait for a thousand reads of
another.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Any, Final

from kvorum.common import errors
from kvorum.common.errors import EtcdError, status_for_exception
from kvorum.common.failures import brief
from kvorum.common.log import get_logger
from kvorum.common.rounds import Rounds, client_of
from kvorum.common.types import Index
from kvorum.member.server.consensus.proposer import Caller, fail, tell_nobody

Run = Callable[[Any, Any], None]
"""Serves a read: called with the request and its caller."""
Refused = Callable[[Run, float], None]
"""Called for a read that fails, with its function and the seconds that it has waited."""
Read = tuple[Run, Any, Caller, float]
"""A read: its function, request and caller, and the time at which its batch was started."""

MAX_WAITING: Final = 100_000
"""Number of reads that may wait at the same time."""
RETRY_SECONDS: Final = 0.5
"""Seconds after which a read index is requested again, because messages to the leader may get
lost."""
TURN_SECONDS: Final = 0.002
"""Seconds for serving reads in one turn of the event loop. At least one read is served."""

lg = get_logger(__name__)


class _Batch:
    """Reads that share one ReadIndex. ``context`` is the number of the request for it, and
    ``index`` the result."""

    def __init__(self, context: bytes, reads: list[Read], started: float) -> None:
        self.context = context
        self.reads = reads
        self.started = started
        self.asked = started
        self.index: Index | None = None


class LinearizableReads:
    """Holds back reads until this member's state is new enough.

    The owner sets ``ask`` and ``wake``. ``ask`` sends a ReadIndex request with a context, and the
    response arrives through `confirm`. ``wake`` is called when the first read of a batch arrives,
    so that the owner calls `send`. It is also called when there was not enough time to serve all
    reads, so that the owner calls `release` again.

    While a read is being served, ``waited`` is the time that it has waited, in seconds. ``refused``
    is called for reads that fail.
    """

    def __init__(
        self,
        *,
        next_id: Callable[[], int],
        clock: Callable[[], float],
        turn_seconds: float = TURN_SECONDS,
    ) -> None:
        self.failed = 0
        self.slow = 0
        self.closed: type[EtcdError] | None = None
        self.waited = 0.0
        self.refused: Refused = tell_nobody
        self._next_id = next_id
        self.ask: Callable[[bytes], None] = tell_nobody
        self.wake: Callable[[], None] = tell_nobody
        self._clock = clock
        self._gathering: list[Read] = []
        self._since = 0.0  # when the first of these arrived
        self._batches: deque[_Batch] = deque()
        self._waiting = 0
        self._turn_seconds = turn_seconds
        self._now = 0.0  # when this turn started to serve reads
        # Reads that were confirmed, but could not be served yet for lack of time.
        self._due: Rounds[Read] = Rounds()

    @property
    def unanswered(self) -> bool:
        """Whether a ReadIndex request is waiting for Raft's response."""
        return bool(self._batches) and self._batches[-1].index is None

    def read(self, run: Run, request: Any, caller: Caller) -> None:
        """Call ``run(request, caller)`` once this member's state is new enough. If that is not
        possible, the caller receives an error."""
        if self.closed is not None:
            fail(caller, self.closed)
            return
        if self._waiting >= MAX_WAITING:
            fail(caller, errors.RequestTooManyRequests)
            return
        self._waiting += 1
        # Read the clock only once per batch.
        if not self._gathering:
            self._since = self._clock()
            self.wake()
        self._gathering.append((run, request, caller, self._since))

    def send(self) -> None:
        """Request a read index for all reads that were collected, unless a request is still
        unanswered. Reads that arrive in the meantime share the next one."""
        if self._gathering and not self.unanswered:
            self._send()

    def _send(self) -> None:
        # Eight bytes, as in etcd: an etcd leader returns them unchanged.
        context = self._next_id().to_bytes(8, "big")
        self._batches.append(_Batch(context, self._gathering, self._since))
        self._gathering = []
        self.ask(context)

    def ask_again(self) -> None:
        """Request the read index again, for all batches. This is needed, for example, if the leader
        has changed and the request may be lost. Reads collected in the meantime are included."""
        if not self.unanswered:
            return
        now = self._clock()
        for batch in self._batches:
            batch.asked = now
        # In both cases one request is enough, because the response confirms all earlier batches.
        if self._gathering:
            self._send()
        else:
            self.ask(self._batches[-1].context)

    def confirm(self, context: bytes, index: Index) -> None:
        """Handle Raft's response: the reads of this batch, and of all earlier ones, may see the
        state at ``index``. A response for an unknown context is ignored, because its batch was
        given up, or confirmed by another response."""
        if not any(batch.context == context for batch in self._batches):
            return
        # An index that is new enough for this batch is also new enough for all earlier ones.
        for batch in self._batches:
            if batch.index is None:
                batch.index = index
            if batch.context == context:
                break

    def release(self, applied: Index) -> None:
        """Serve the reads whose index has been applied, as far as the time in this turn allows. If
        any are left, the owner is woken again."""
        if not self._waiting:
            return
        batches = self._batches
        ready: list[Read] = []
        while batches and batches[0].index is not None and batches[0].index <= applied:
            ready += batches.popleft().reads
        due = self._due
        if not (ready or due):
            return
        self._now = self._clock()
        # The owner's clock may be simulated. This limits the real time for which the event loop is
        # blocked.
        until = perf_counter() + self._turn_seconds
        # Reads left over from an earlier turn come before the new ones. Otherwise, they might never
        # be served.
        others_first = late = len(due) > 0
        for read in ready:
            if late:
                due.put(client_of(read[2]), read)
            else:
                self._answer(read)
                late = perf_counter() >= until
        while due and (others_first or perf_counter() < until):
            others_first = False
            self._answer(due.take())
        self.waited = 0.0
        assert self._waiting >= len(due), (self._waiting, len(due))
        if due:
            self.wake()

    def _answer(self, read: Read) -> None:
        self._waiting -= 1
        run, request, caller, since = read
        self.waited = self._now - since
        try:
            run(request, caller)
        except Exception as error:
            # A read changes nothing, so a bug need not stop the member.
            lg.error("failed to serve a read", request=type(request).__name__, error=brief(error))
            caller.fail(*status_for_exception(error))

    def expire(self, now: float, timeout: float) -> None:
        """Repeat requests to Raft that got no response, and fail the reads that are older than
        ``timeout`` seconds."""
        batches = self._batches
        while batches and now - batches[0].started >= timeout:
            self.failed += 1
            self._refuse(batches.popleft().reads, errors.Timeout)
        if not self.unanswered:
            if self._gathering:
                self.wake()
        elif now - batches[-1].asked >= RETRY_SECONDS:
            self.slow += 1
            self.ask_again()

    def close(self, error: type[EtcdError]) -> None:
        """Fail all waiting reads, and all future ones."""
        self.closed = error
        # As a batch, these fail like the others.
        if self._gathering:
            self._batches.append(_Batch(b"", self._gathering, 0.0))
            self._gathering = []
        while self._batches:
            self._refuse(self._batches.popleft().reads, error)
        while self._due:
            self._refuse([self._due.take()], error)
        assert self._waiting == 0, self._waiting  # every read was counted in and out

    def _refuse(self, reads: Sequence[Read], error: type[EtcdError]) -> None:
        self._waiting -= len(reads)
        now = self._clock()
        for run, _, caller, since in reads:
            self.refused(run, now - since)
            fail(caller, error)
