"""Throttles and prepares large deletes before they are proposed, while other writes can still
overtake them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Final

from kvorum.common.errors import EtcdError
from kvorum.common.request_error_log import log_request_error
from kvorum.http2.server import ServerCall
from kvorum.member.backend import CorruptRecordError
from kvorum.member.mvcc.store import Store
from kvorum.member.server.consensus.proposer import Proposer, abort_with_internal_error, send_error
from kvorum.member.server.kv.request_types import DeleteOp, KvRequest
from kvorum.member.server.kv.txn import choose_txn_branches

LARGE_DELETE_MIN_KEYS: Final = 5000
"""Deleting fewer keys takes less than 20 ms even without preparation."""
THROTTLE_MIN_KEYS: Final = 15_000
"""Even a prepared delete of this many keys blocks all other requests for almost 50 ms."""
THROTTLE_KEYS_PER_SECOND: Final = 16_000
"""At this rate, such deletes block the member for about 4% of the time."""
MAX_THROTTLE_SECONDS: Final = 3.0
"""Maximum throttling delay for a delete. The delay is also capped at half of the call's timeout."""
PREPARE_TIMEOUT_SECONDS: Final = 1.0
"""After this long, a delete is proposed anyway. Others may keep writing to its range."""
APPLY_TIMEOUT_SECONDS: Final = 2.0
"""How long the next delete waits for one that was proposed, but is not applied."""
POLL_SECONDS: Final = 0.01


class LargeDeleteQueue:
    """A queue that prepares and proposes one delete at a time. That bounds the memory, and other
    writes wait for at most one of them. See `mvcc.index.delete_plan`."""

    def __init__(self, store: Store, proposer: Proposer, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._proposer = proposer
        self._loop = loop
        self._queue: deque[tuple[ServerCall, Iterator[float]]] = deque()
        self._range = (b"", b"")
        self._next_allowed_at = -inf

    def submit(
        self, call: ServerCall, request: KvRequest, propose: Callable[[], None], cost: int
    ) -> None:
        """Prepare the largest delete of a write, and then call ``propose``, unless the call was
        canceled. Call it at once if there is little to delete. ``cost`` is for
        `ServerCall.charge_extra_cost`."""
        key_count, key, end = self._find_largest_delete(request)
        if key_count < LARGE_DELETE_MIN_KEYS:
            propose()
            return
        if self._has_waiting_calls() or (self._queue and not self._queue[0][0].done):
            call.charge_extra_cost(cost)  # so that one connection cannot fill the queue
        if not self._queue:
            self._loop.call_soon(self._run_next_step)
        throttle_deadline = self._loop.time() + min(MAX_THROTTLE_SECONDS, (call.timeout or inf) / 2)
        self._queue.append(
            (call, self._prepare_and_propose((key, end), key_count, throttle_deadline, propose))
        )

    def _has_waiting_calls(self) -> bool:
        """Whether a call that was not canceled waits behind the current one."""
        while len(self._queue) > 1 and self._queue[-1][0].done:
            self._queue.pop()
        return len(self._queue) > 1

    def _find_largest_delete(self, request: KvRequest) -> tuple[int, bytes, bytes]:
        """Return the number of keys and the range, if the write were applied now."""
        if not any(isinstance(op, DeleteOp) and op.range_end for op in request.steps):
            return 0, b"", b""
        try:
            chosen, _ = choose_txn_branches(self._store, request)
        except CorruptRecordError:
            chosen = []  # the applier waits for the repair
        count = self._store.index.count
        ranges = [(op.key, op.range_end) for op in chosen if isinstance(op, DeleteOp)]
        return max(((count(key, end), key, end) for key, end in ranges), default=(0, b"", b""))

    def _prepare_and_propose(
        self,
        bounds: tuple[bytes, bytes],
        key_count: int,
        throttle_deadline: float,
        propose: Callable[[], None],
    ) -> Iterator[float]:
        """Yield the seconds to wait between steps. Throttling ends at ``throttle_deadline``."""
        now, revision = self._loop.time, self._store.rev
        self._range = bounds
        yield from self._prefetch_keys()
        if key_count >= THROTTLE_MIN_KEYS:
            # Without concurrent writes, a delay is unlikely to help.
            while self._store.rev != revision and now() < min(
                throttle_deadline, self._next_allowed_at
            ):
                if self._has_waiting_calls():
                    break  # reading is paused on the waiting calls' connections
                yield POLL_SECONDS
            yield from self._prefetch_keys()
            self._next_allowed_at = now() + key_count / THROTTLE_KEYS_PER_SECOND
        propose()
        deadline = now() + APPLY_TIMEOUT_SECONDS
        while now() < deadline:  # `_run_next_step` stops when the call is done
            yield POLL_SECONDS

    def _prefetch_keys(self) -> Iterator[float]:
        deadline = self._loop.time() + PREPARE_TIMEOUT_SECONDS
        while self._loop.time() < deadline and not self._store.index.prepare_delete(*self._range):
            yield 0

    def _run_next_step(self) -> None:
        call, steps = self._queue[0]
        is_running = not call.done or call.cost > 0  # see `ServerCall.pin_as_running`
        try:
            # The store is closed right after the proposer.
            if self._proposer.closed is not None:
                send_error(call, self._proposer.closed)
            elif is_running and (delay := next(steps, None)) is not None:
                self._loop.call_later(delay, self._run_next_step)
                return
        except EtcdError as error:
            send_error(call, error)
        except Exception as error:
            abort_with_internal_error(call, "a large delete", error, log_request_error)
        self._store.index.discard_delete_plan(*self._range)
        self._queue.popleft()
        if self._queue:
            self._loop.call_soon(self._run_next_step)
