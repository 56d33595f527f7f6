"""Decides when connections continue with input that did not fit into an earlier event loop
iteration.

A request cannot be interrupted, and the time for parsing and checking it grows with its size, to
tens of milliseconds. In a single queue, a small request would wait for a large one from every other
connection. So there is a queue for each class of sizes, and all queues get the same time. One that
has used more than its time skips iterations, as in "Efficient Fair Queuing Using Deficit Round
Robin" (Shreedhar and Varghese, 1995).

One more queue is for connections that have sent very little, like the sparse flows of RFC 8290. A
client that waits for each response then does not queue behind those that flood the server.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

SMALL_MESSAGE_BYTES: Final = 1 << 10
UNLIMITED_MESSAGE_BYTES: Final = 1 << 40
SIZE_CLASSES: Final = (SMALL_MESSAGE_BYTES, 8 << 10, 64 << 10, UNLIMITED_MESSAGE_BYTES)
"""For each queue, the size of its largest messages in bytes, after decompression."""
MAX_SKIPPED_ITERATIONS: Final = 32
"""Without this limit, a queue would also pay for the time in which the process was suspended."""

ResumeCallback = Callable[[int], None]
"""Processes some of a connection's input, and stops before a message with more bytes than this."""


class _SizeClassQueue:
    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.waiting: OrderedDict[object, ResumeCallback] = OrderedDict()
        self.iterations_to_skip = 0


class InputScheduler:
    """The connections that have unprocessed input. Each queue gets ``seconds`` per iteration."""

    def __init__(self, seconds: float, clock: Callable[[], float]) -> None:
        self._seconds = seconds
        self._clock = clock
        self._sparse = _SizeClassQueue(SMALL_MESSAGE_BYTES)
        self._by_size = [_SizeClassQueue(max_bytes) for max_bytes in SIZE_CLASSES]
        self._queues = [self._sparse, *self._by_size]
        self._queue_by_connection: dict[object, _SizeClassQueue] = {}

    def has_work(self) -> bool:
        return bool(self._queue_by_connection)

    def add(
        self, connection: object, resume: ResumeCallback, min_bytes: int, *, is_sparse: bool
    ) -> None:
        """Queue a connection whose next message has at least ``min_bytes``. If it is already
        waiting, it keeps its position."""
        if connection not in self._queue_by_connection:
            candidates = self._queues if is_sparse else self._by_size
            queue = next(queue for queue in candidates if queue.max_bytes >= min_bytes)
            queue.waiting[connection] = resume
            self._queue_by_connection[connection] = queue

    def discard(self, connection: object) -> None:
        queue = self._queue_by_connection.pop(connection, None)
        if queue is not None:
            del queue.waiting[connection]

    def run_iteration(self) -> None:
        """Resume as many connections as there is time for. Each leaves its queue, and must be added
        again if it has input left."""
        for queue in self._queues:
            if queue.iterations_to_skip:
                queue.iterations_to_skip -= 1
            elif queue.waiting:
                self._run_queue(queue)

    def _run_queue(self, queue: _SizeClassQueue) -> None:
        deadline = self._clock() + self._seconds
        for _ in range(len(queue.waiting)):
            connection, resume = queue.waiting.popitem(last=False)
            del self._queue_by_connection[connection]
            resume(queue.max_bytes)
            excess = self._clock() - deadline
            if excess >= 0:
                if self._seconds:
                    queue.iterations_to_skip = min(
                        int(excess / self._seconds), MAX_SKIPPED_ITERATIONS
                    )
                return
