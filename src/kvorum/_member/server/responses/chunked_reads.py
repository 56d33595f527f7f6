"""Builds responses in small steps, while other requests are served.

Most are complete after a few steps, which are taken at once. Only the others join a queue.

A response shows a snapshot of the store. Concurrent writes do not affect it, because they add new
revisions and never change old ones. Only compactions delete revisions, and they wait for reads that
started before them.

gRPC needs the size of a response before its content. Records that do not fit in the memory budget
are therefore read twice: once for their size, and again when the client is ready for them. So a
response can be much larger than the budget.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from io import BytesIO
from math import inf
from time import perf_counter
from typing import Any, Final, Protocol, cast

from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError, status_for_exception
from kvorum._common.fair_queue import identify_client
from kvorum._common.log import get_logger
from kvorum._common.request_error_log import format_truncated_error
from kvorum._common.scheduler import FairScheduler, Job
from kvorum._member.backend import CorruptRecordError
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._member.server.kv.range_requests import (
    EvictableChunk,
    ReadSteps,
    ResponseParts,
)
from kvorum._member.server.kv.response_header import ResponseHeaderEncoder
from kvorum._member.server.kv.txn import DeferredResponse
from kvorum._member.server.responses.latency_metrics import ResponseCallback
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.http2.server.memory_budget import GUARANTEED_BYTES

INLINE_SECONDS: Final = 0.005
"""Seconds for which a read runs at once, before it joins the queue. The responses to a batch of
writes share this time, except those that take less than `_TRIVIAL_SECONDS`."""
_TRIVIAL_SECONDS: Final = 0.0002
MAX_CONCURRENT_READS: Final = 8
"""Number of large responses that are built at the same time. Each keeps in memory what it has read
so far, so a client may have only one in progress, while its others wait."""
MAX_JOIN_BYTES: Final = 1024 * 1024
"""Responses up to this size, in bytes, are joined in one step."""
_PART_COST_BYTES: Final = 4096
"""Handling a part takes as long as copying this many bytes."""
MAX_RESPONSE_BYTES: Final = (1 << 31) - 1
"""Maximum size of a response in bytes, as in etcd."""
COMPACTION_WAIT_SECONDS: Final = 30.0
"""How long a compaction waits for a client to read its response. Then the call fails."""

ReadStepsFactory = Callable[[StoreSnapshot], ReadSteps]
_SendSteps = Generator[bool | CorruptRecordError | None, None, None]

lg = get_logger(__name__)


class ReadResponseReceiver(Protocol):
    """The receiver of the response. It may have the attributes ``conn``, the client's connection,
    and ``done``, which is true once the client has given up. Only a `ServerCall` has a memory
    budget."""

    def reply(self, message: bytes, /) -> None: ...
    def fail(self, code: int, message: str, /) -> None: ...


class InternalRead:
    """The caller of a read whose result is not the response to ``call``, but is needed to serve it.
    ``on_done`` is called when the steps are complete."""

    def __init__(self, call: ServerCall, on_done: Callable[[], None]) -> None:
        self.conn = identify_client(call)
        self._call = call
        self._on_done = on_done

    @property
    def done(self) -> bool:
        return self._call.done

    def reply(self, message: bytes) -> None:
        self._on_done()

    def fail(self, code: int, message: str) -> None:
        self._call.fail(code, message)


def _ignore_response(response: object) -> None:
    pass


class _ChunkedRead:
    """One response in progress. It is registered in `Store.active_reads`, which makes compactions
    wait."""

    def __init__(
        self,
        caller: ReadResponseReceiver,
        make_steps: ReadStepsFactory,
        snapshot: StoreSnapshot | None,
        on_done: ResponseCallback,
    ) -> None:
        self.caller = caller
        self.call = caller if isinstance(caller, ServerCall) else None
        self.make_steps: ReadStepsFactory = make_steps
        self.on_done = on_done
        self.is_snapshot_fixed = snapshot is not None
        """Whether the response must use its current snapshot. This is true for the results of a
        write, and once a part was sent. Any other read may restart with a later snapshot."""
        self.snapshot = snapshot
        self.reads: set[object] | None = None
        """The set `Store.active_reads` in which this response is registered. The store creates a
        new set when its content is replaced, which is how the response detects this."""
        self.compact_rev = 0
        """The store's compaction revision when this response was registered."""
        self.deadline = inf
        """When a compaction stops waiting for the client."""
        self.read_steps: ReadSteps | None = None
        """The steps that read the response."""
        self.send_steps: _SendSteps | None = None
        """The steps that send it afterwards. They yield True to wait for
        ``ServerCall.on_writable``."""
        self.size = 0
        self.memory = 0
        self.was_applied = False
        """Whether it responds to a write, whose errors must say that it has taken effect."""

    def reserve_memory(self, size: int) -> None:
        """Like `adjust_memory_usage`, but raise an error if the response gets too large."""
        call = self.call
        if (
            call is not None
            and size > 0
            and self.memory + size > call.account.budget.shares.response
        ):
            self.raise_over_budget(call)
        self.adjust_memory_usage(size)

    def raise_over_budget(self, call: ServerCall) -> None:
        """Raise the error for a response that does not fit into the memory budget."""
        call.account.budget.refused += 1
        raise (
            errors.ExecutedButResponseDropped
            if self.was_applied
            else errors.ResponseExceedsMemoryBudget
        )

    def adjust_memory_usage(self, size: int) -> None:
        """Charge bytes to the memory budget, or release them if ``size`` is negative."""
        if self.call is not None and size:
            self.memory += size
            self.call.account.add_buffered(size)

    def add(self, records: EvictableChunk) -> None:
        """Keep the records' data if the budget allows it, or if dropping it saves nothing."""
        size, call = len(records), self.call
        self.size += size
        if (
            call is not None
            and size > records.overhead_bytes
            and not call.account.can_buffer_optional(size)
        ):
            records.drop_data()
            size = records.overhead_bytes
        self.reserve_memory(size)

    def fail(self, code: int, message: str) -> None:
        self.caller.fail(code, message)
        self.on_done(b"")

    def reset(self) -> None:
        """Discard the progress: free the memory, and let compactions continue."""
        if self.reads is not None:
            self.reads.discard(self)
        self.reads = self.read_steps = self.send_steps = None
        self.adjust_memory_usage(-self.memory)


RepairRequester = Callable[[CorruptRecordError, Callable[[bool], None]], None]


class ChunkedReadScheduler:
    """Builds large responses, at most `MAX_CONCURRENT_READS` at once. Clients are served round
    robin, no matter how many responses each of them is waiting for."""

    def __init__(
        self,
        store: Store,
        header: ResponseHeaderEncoder,
        scheduler: FairScheduler,
        call_when_repaired: RepairRequester,
    ) -> None:
        self._store = store
        self._header = header
        self._scheduler = scheduler
        self._loop = scheduler.loop
        self.call_when_repaired = call_when_repaired
        """See `kvorum._member.server.repair.record_repair.RecordRepairer.call_when_repaired`."""
        self._repairing: set[_ChunkedRead] = set()
        self._waiting: dict[object, deque[_ChunkedRead]] = {}
        """Responses that have not been started, by client. Clients are served in this order."""
        self._active: dict[object, _ChunkedRead] = {}
        self._paused: dict[_ChunkedRead, None] = {}
        """Responses that wait for their client, or for memory."""
        self._timer: asyncio.TimerHandle | None = None
        self._batch_seconds_left = INLINE_SECONDS

    def submit_read(
        self,
        caller: ReadResponseReceiver,
        make_steps: ReadStepsFactory,
        *,
        on_done: ResponseCallback = _ignore_response,
    ) -> None:
        """Serve a read. When it starts, ``make_steps`` is called with a snapshot of the store. If
        that call or a step raises an `EtcdError`, the caller receives it. ``on_done`` is called
        when the response has been read, or has failed."""
        # Behind other waiting reads, the progress of a long read is discarded. So try only for as
        # long as a short one takes.
        has_backlog = identify_client(caller) in self._waiting
        seconds = INLINE_SECONDS / 5 if has_backlog else INLINE_SECONDS
        self._run_inline(_ChunkedRead(caller, make_steps, None, on_done), seconds)

    def _run_inline(self, response: _ChunkedRead, seconds: float) -> float:
        """Run a response for up to ``seconds``, and queue the rest. Return how long that took."""
        now = started_at = perf_counter()
        while now - started_at < seconds and not self._must_wait_for_memory(response):
            if self._run_step(response):
                self._release_unless_waiting(response)
                return perf_counter() - started_at
            now = perf_counter()
        self._enqueue(response)
        # Any number of reads can wait for their turn, so they must not hold memory.
        if not response.is_snapshot_fixed and response not in self._active.values():
            response.reset()
        return now - started_at

    def _release_unless_waiting(self, response: _ChunkedRead) -> None:
        if response not in self._repairing and response not in self._paused:
            response.reset()

    def start_batch(self) -> None:
        """Call this before the responses to a batch of writes are submitted."""
        self._batch_seconds_left = INLINE_SECONDS

    def _enqueue(self, response: _ChunkedRead) -> None:
        client = identify_client(response.caller)
        if response.call is not None:
            response.call.memory.wait(may_refuse=False)
        self._waiting.setdefault(client, deque()).append(response)
        self._activate_queued_reads()

    def submit_deferred_response(
        self,
        caller: ReadResponseReceiver,
        deferred: DeferredResponse,
        *,
        on_done: ResponseCallback = _ignore_response,
    ) -> None:
        """Reply to a write whose response has parts that must still be read."""
        response = _ChunkedRead(caller, lambda snapshot: deferred.steps, deferred.snapshot, on_done)
        response.was_applied = True
        # Pin the snapshot in the event loop iteration in which it was taken. Otherwise, a
        # compaction could delete revisions that the response has yet to read.
        self._pin_against_compaction(response)
        response.read_steps = deferred.steps
        response.adjust_memory_usage(deferred.memory)
        seconds = self._run_inline(response, self._batch_seconds_left)
        if seconds > _TRIVIAL_SECONDS:
            self._batch_seconds_left -= seconds

    def stop(self) -> None:
        """Abandon all responses, because the store is about to be closed."""
        self._active.clear()
        self._waiting.clear()
        self._repairing.clear()
        self._paused.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _pause(self, response: _ChunkedRead) -> None:
        """Pause a response until its call is writable or canceled. Other responses continue."""
        assert response.call is not None
        self._paused[response] = None
        response.call.memory.wait(for_client=True, may_refuse=False)
        response.call.on_writable = response.call.on_cancel = partial(self._resume, response)
        if self._timer is None:
            self._timer = self._loop.call_later(
                COMPACTION_WAIT_SECONDS / 2, self._expire_reads_blocking_compaction
            )

    def _resume(self, response: _ChunkedRead) -> None:
        assert response.call is not None
        response.call.on_writable = response.call.on_cancel = None
        if response in self._paused:
            del self._paused[response]
            self._enqueue(response)

    def _expire_reads_blocking_compaction(self) -> None:
        """End the responses that have kept a compaction waiting for too long."""
        self._timer = None
        now = self._loop.time()
        for response in list(self._paused):
            if response.compact_rev == self._store.compact_rev:
                continue
            response.deadline = min(response.deadline, now + COMPACTION_WAIT_SECONDS)
            if now >= response.deadline:
                error = (
                    errors.ExecutedButResponseDropped
                    if response.was_applied
                    else errors.SlowClientBlockedCompaction
                )
                response.caller.fail(error.code, error.message)
                self._resume(response)
        if self._paused:
            self._timer = self._loop.call_later(
                COMPACTION_WAIT_SECONDS / 2, self._expire_reads_blocking_compaction
            )

    def _wait_for_repair(self, response: _ChunkedRead, error: CorruptRecordError) -> None:
        """Pause a response until a record is repaired. It stays pinned, but frees its slot."""
        self._repairing.add(response)
        self.call_when_repaired(error, partial(self._on_repair_done, response))

    def _on_repair_done(self, response: _ChunkedRead, is_repaired: bool) -> None:
        if response not in self._repairing:
            return
        self._repairing.remove(response)
        if is_repaired:
            self._enqueue(response)
            return
        response.reset()
        error = errors.AppliedButResponseCorrupt if response.was_applied else errors.CorruptRecord
        response.fail(error.code, error.message)

    def _activate_queued_reads(self) -> None:
        """Start waiting responses while the limit allows it, for clients that have none in
        progress."""
        if len(self._active) >= MAX_CONCURRENT_READS:
            return
        for client in list(self._waiting):
            if len(self._active) >= MAX_CONCURRENT_READS:
                return
            if client in self._active:
                continue
            responses = self._waiting.pop(client)
            response = self._active[client] = responses.popleft()
            if responses:
                self._waiting[client] = responses  # after the other clients
            # With its own place in the rotation, so that it does not delay the client's streams.
            job = Job(partial(self._step_active, client), partial(_fail_unexpectedly, response))
            self._scheduler.add(response, job)

    def _step_active(self, client: object) -> bool:
        """Take a step of a client's active response. Return whether it stays active."""
        response = self._active.get(client)
        if response is None:
            return False  # `stop` was called
        is_active = False
        try:
            is_active = self._must_wait_for_memory(response) or not self._run_step(response)
        finally:
            if not is_active:
                self._active.pop(client, None)
                self._release_unless_waiting(response)
                self._activate_queued_reads()
        return is_active

    def _must_wait_for_memory(self, response: _ChunkedRead) -> bool:
        """Whether to leave the remaining memory to a response that already uses more, so that at
        least one of them can complete."""
        call = response.call
        if (
            call is None
            or call.done
            or response.send_steps is not None
            or response.memory <= GUARANTEED_BYTES
        ):
            return False
        return not call.account.can_buffer(0) and any(
            other.memory > response.memory for other in self._active.values()
        )

    def _run_step(self, response: _ChunkedRead) -> bool:
        """Take one step of a response. Return true if it is finished, or has to wait."""
        caller: Any = response.caller
        if getattr(caller, "done", False):
            return True  # the client has disconnected or timed out
        try:
            # Either the response has not been started, or a leader's snapshot has replaced the
            # store.
            if response.reads is not self._store.active_reads:
                self._start_read(response)
            step: object = self._run_read_step(response) if response.send_steps is None else None
            # Without a pause, because the result of an `InternalRead` is not in the memory budget.
            if response.send_steps is not None:
                step = next(response.send_steps)
        except StopIteration:
            return True
        except EtcdError as error:
            response.fail(error.code, error.message)
            return True
        except Exception as error:
            _fail_unexpectedly(response, error)
            return True
        if isinstance(step, CorruptRecordError):
            self._wait_for_repair(response, step)
        elif step:
            self._pause(response)
        elif response.size > MAX_RESPONSE_BYTES:
            _fail_as_too_large(response)
        else:
            return False
        return True

    def _run_read_step(self, response: _ChunkedRead) -> CorruptRecordError | None:
        """Take one step of reading a response. Return the error if a record needs repair."""
        assert response.read_steps is not None
        try:
            step = next(response.read_steps)
        except StopIteration as stop:
            assert response.snapshot is not None
            response.send_steps = _send_response_in_steps(
                response, [self._header.encode(response.snapshot.rev), *stop.value]
            )
            return None
        if isinstance(step, CorruptRecordError):
            return step
        if isinstance(step, EvictableChunk):
            response.add(step)
        elif step is not None:
            response.reserve_memory(step)
        return None

    def _start_read(self, response: _ChunkedRead) -> None:
        """Start a response, or restart it if a leader's snapshot has replaced the store."""
        if response.is_snapshot_fixed:
            # The state that the response should contain is lost. If it is a write, it was applied.
            raise errors.Timeout
        response.snapshot = self._store.snapshot()
        response.size, response.send_steps = 0, None
        response.adjust_memory_usage(-response.memory)
        self._pin_against_compaction(response)
        response.read_steps = response.make_steps(response.snapshot)

    def _pin_against_compaction(self, response: _ChunkedRead) -> None:
        """Make later compactions wait for this response."""
        response.compact_rev = self._store.compact_rev
        response.reads = self._store.active_reads
        response.reads.add(response)


def _fail_as_too_large(response: _ChunkedRead) -> None:
    if response.was_applied:
        error = errors.ExecutedButResponseTooLarge
        response.fail(error.code, error.message)
    else:
        sizes = f"{response.size} vs. {MAX_RESPONSE_BYTES}"
        text = f"grpc: trying to send message larger than max ({sizes})"
        response.fail(Code.RESOURCE_EXHAUSTED, text)


def _fail_unexpectedly(response: _ChunkedRead, error: Exception) -> None:
    # A read changes nothing, so a bug need not stop the member.
    lg.error("failed to serve a long read", error=format_truncated_error(error))
    response.fail(*status_for_exception(error))


def _send_response_in_steps(response: _ChunkedRead, parts: ResponseParts) -> _SendSteps:
    """Send a response whose size is known: see `_ChunkedRead.send_steps`."""
    call, size = response.call, sum(map(len, parts))
    unloaded_bytes = sum(len(part) for part in parts if isinstance(part, EvictableChunk))
    if (
        call is not None
        and call.supports_partial_messages
        and (unloaded_bytes or size > MAX_JOIN_BYTES)
    ):
        response.is_snapshot_fixed = True
        response.on_done(size)
        response.on_done = _ignore_response
        call.begin_message(size)
        yield from _write_response_parts(response, parts, call.send_message_part, paced_by=call)
        call.finish()
        return
    if call is not None and unloaded_bytes:
        budget = call.account.budget
        # Memory that this response already holds counts against the budget too, so it could end up
        # waiting for itself.
        available = budget.shares.soft_limit - budget.retained - response.memory
        if size > min(budget.shares.response, available):
            response.raise_over_budget(call)
        while not call.can_write(unloaded_bytes):
            yield True
    if not unloaded_bytes and size <= MAX_JOIN_BYTES:
        _reply(response, b"".join(cast(list[bytes], parts)))
        return
    buffer = BytesIO()
    # Reserve it all now, so that no other call takes the memory while the records are read.
    response.reserve_memory(unloaded_bytes)

    def append_to_buffer(data: bytes) -> None:
        buffer.write(data)

    yield from _write_response_parts(response, parts, append_to_buffer, paced_by=None)
    _reply(response, buffer.getvalue())


def _reply(response: _ChunkedRead, message: bytes) -> None:
    response.adjust_memory_usage(-response.memory)  # from now on, the connection counts it
    response.caller.reply(message)
    response.on_done(message)


def _write_response_parts(
    response: _ChunkedRead,
    parts: ResponseParts,
    write: Callable[[bytes], None],
    *,
    paced_by: ServerCall | None,
) -> _SendSteps:
    """Pass the parts to ``write``, and free them. If they go straight to a call, records are read
    only when it is writable."""
    parts.reverse()
    step_bytes = 0
    while parts:
        part = parts.pop()
        if isinstance(part, EvictableChunk):
            while paced_by is not None and not paced_by.can_write(len(part)):
                yield True
            freed = part.overhead_bytes
            data: bytes = yield from part.reload()
        else:
            freed, data = len(part), part
        if paced_by is not None:
            response.adjust_memory_usage(-min(freed, response.memory))
        write(data)
        step_bytes += len(data) + _PART_COST_BYTES
        data = part = b""  # free the data before yielding
        if step_bytes > MAX_JOIN_BYTES:
            step_bytes = 0
            yield False
