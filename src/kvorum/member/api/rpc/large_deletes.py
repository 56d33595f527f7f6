"""Paces and prepares large deletes before they are proposed, while other writes can still overtake
them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Final

from kvorum.common.errors import EtcdError
from kvorum.common.failures import log_failure
from kvorum.common.h2.server import Call
from kvorum.member.backend import CorruptRecord
from kvorum.member.mvcc.store import Store
from kvorum.member.server.consensus.proposer import Proposer, break_off, fail
from kvorum.member.server.kv.operations import DELETE, Steps
from kvorum.member.server.kv.txn import choose_branches

MIN_KEYS: Final = 5000
"""Deleting fewer keys takes less than 20 ms even without preparation."""
PACED_KEYS: Final = 15_000
"""Even a prepared delete of this many keys blocks all other requests for almost 50 ms."""
KEYS_PER_SECOND: Final = 16_000
"""At this rate, such deletes block the member for about 4% of the time."""
MAX_DELAY: Final = 3.0
"""Seconds for which a delete is paced at most, and never for more than half of its timeout."""
PREPARE_SECONDS: Final = 1.0
"""After this long, a delete is proposed anyway. Others may keep writing to its range."""
APPLY_SECONDS: Final = 2.0
"""How long the next delete waits for one that was proposed, but is not applied."""
POLL_SECONDS: Final = 0.01


class LargeDeletes:
    """A queue that prepares and proposes one delete at a time. That bounds the memory, and other
    writes wait for at most one of them. See `mvcc.deletion`."""

    def __init__(self, store: Store, proposer: Proposer, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._proposer = proposer
        self._loop = loop
        self._queue: deque[tuple[Call, Iterator[float]]] = deque()
        self._range = (b"", b"")
        self._next_due = -inf

    def submit(self, call: Call, steps: Steps, propose: Callable[[], None], cost: int) -> None:
        """Prepare the largest delete of a write, and then call ``propose``, unless the call was
        canceled. Call it at once if there is little to delete. ``cost`` is for `Call.charge`."""
        keys, key, end = self._largest_delete(steps)
        if keys < MIN_KEYS:
            propose()
            return
        if self._others_wait() or (self._queue and not self._queue[0][0].done):
            call.charge(cost)  # so that one connection cannot fill the queue
        if not self._queue:
            self._loop.call_soon(self._step)
        latest = self._loop.time() + min(MAX_DELAY, (call.timeout or inf) / 2)
        self._queue.append((call, self._run((key, end), keys, latest, propose)))

    def _others_wait(self) -> bool:
        """Whether a call that was not canceled waits behind the current one."""
        while len(self._queue) > 1 and self._queue[-1][0].done:
            self._queue.pop()
        return len(self._queue) > 1

    def _largest_delete(self, steps: Steps) -> tuple[int, bytes, bytes]:
        """Return the number of keys and the range, if the write were applied now."""
        if not any(kind == DELETE and op.range_end for kind, op, _ in steps):
            return 0, b"", b""
        try:
            chosen, _ = choose_branches(self._store, steps)
        except CorruptRecord:
            chosen = []  # the applier waits for the repair
        count = self._store.index.count
        ranges = [(op.key, op.range_end) for kind, op, _ in chosen if kind == DELETE]
        return max(((count(key, end), key, end) for key, end in ranges), default=(0, b"", b""))

    def _run(
        self, bounds: tuple[bytes, bytes], keys: int, latest: float, propose: Callable[[], None]
    ) -> Iterator[float]:
        """Yield the seconds to wait between the steps. Pacing ends at the time ``latest``."""
        now, revision = self._loop.time, self._store.rev
        self._range = bounds
        yield from self._read_keys()
        if keys >= PACED_KEYS:
            # If nobody has written meanwhile, a delay is unlikely to help anybody.
            while self._store.rev != revision and now() < min(latest, self._next_due):
                if self._others_wait():
                    break  # the connections of the others are not being read
                yield POLL_SECONDS
            yield from self._read_keys()
            self._next_due = now() + keys / KEYS_PER_SECOND
        propose()
        deadline = now() + APPLY_SECONDS
        while now() < deadline:  # `_step` stops when the call is done
            yield POLL_SECONDS

    def _read_keys(self) -> Iterator[float]:
        deadline = self._loop.time() + PREPARE_SECONDS
        while self._loop.time() < deadline and not self._store.index.prepare_delete(*self._range):
            yield 0

    def _step(self) -> None:
        call, steps = self._queue[0]
        is_running = not call.done or call.cost > 0  # see `Call.pin`
        try:
            # After the proposer, the store is closed, too.
            if self._proposer.closed is not None:
                fail(call, self._proposer.closed)
            elif is_running and (delay := next(steps, None)) is not None:
                self._loop.call_later(delay, self._step)
                return
        except EtcdError as error:
            fail(call, error)
        except Exception as error:
            break_off(call, "a large delete", error, log_failure)
        self._store.index.discard_prepared(*self._range)
        self._queue.popleft()
        if self._queue:
            self._loop.call_soon(self._step)
