"""A simulated process, with its own event loop, threads, clock and open files.

A process can be killed at any time, and none of its code runs afterward. Its events are skipped,
its tasks never resume, and any blocking calls are interrupted partway through.
"""

from __future__ import annotations

import asyncio
import traceback
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from contextvars import Context
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, TypeVar

from sim.disk import OpenFile, PowerLossInterrupt, SimDisk
from sim.scheduler import (
    START_UNIX_TIME,
    EventScheduler,
    ScheduledEventHandle,
    enter_process_context,
    exit_process_context,
)

if TYPE_CHECKING:
    from sim.grpc_calls import SimClientCall

T = TypeVar("T")

MAX_OPS_BEFORE_CRASH: Final = 12
"""When a process is killed during a blocking call, the call completes at most this many file
operations."""
MEAN_SYNC_SECONDS: Final = 0.002
WRITE_SECONDS: Final = 0.0001
WRITE_STALL_SECONDS: Final = 0.005
"""The extra latency of a write that blocks because the page cache is full of dirty pages."""
MEAN_EXECUTOR_SECONDS: Final = 0.003


class SkewedClock:
    """A clock that is off by ``offset`` seconds and gains ``drift`` seconds per second."""

    def __init__(self, offset: float = 0.0, drift: float = 0.0) -> None:
        self.offset = offset
        self.rate = 1.0 + drift

    def to_local_time(self, now: float) -> float:
        """Convert simulated time to this clock's time."""
        return self.offset + now * self.rate

    def to_simulated_duration(self, seconds: float) -> float:
        """Convert a duration on this clock to simulated time."""
        return seconds / self.rate


class SimWorkerThread:
    """A simulated thread that runs jobs one at a time.

    Each job is assigned a completion time, and does all of its work at that instant. If the process
    is killed before then, the job runs but is interrupted at a random file operation (see
    `SimProcess.kill`).
    """

    def __init__(self, process: SimProcess, sample_duration: Callable[[], float]) -> None:
        self._process = process
        self._sample_duration = sample_duration
        self._queue: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._busy = False
        process.threads.append(self)

    def submit(self, work: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        """Queue a job. When the job finishes, its result or exception is passed to ``on_done`` on
        the event loop."""
        self._queue.append((work, on_done))
        if not self._busy:
            self._start_next_job()

    @property
    def pending(self) -> bool:
        return bool(self._queue)

    def run_queued_jobs(self) -> list[Callable[[], None]]:
        """Run all queued jobs now. Return their callbacks, bound to the results."""
        callbacks: list[Callable[[], None]] = []
        while self._queue:
            work, on_done = self._queue.popleft()
            callbacks.append(partial(on_done, _call_capturing_error(work)))
        return callbacks

    def drain(self) -> None:
        """Run all queued jobs and their callbacks now."""
        while self._queue:
            work, on_done = self._queue.popleft()
            on_done(_call_capturing_error(work))

    def _start_next_job(self) -> None:
        self._busy = True
        self._process.scheduler.call_later(
            self._sample_duration(), self._complete_job, process=self._process
        )

    def _complete_job(self) -> None:
        if not self._queue:  # the queue was drained in the meantime
            self._busy = False
            return
        work, on_done = self._queue.popleft()
        result = _call_capturing_error(work)
        self._process.scheduler.call_soon(on_done, result, process=self._process)
        self._busy = bool(self._queue)
        if self._busy:
            self._start_next_job()

    def interrupt_job(self, random: Random) -> None:
        """Run only part of the current job, because the process is being killed."""
        if self._busy and self._queue:
            self._process.disk.lose_power_after(random.randrange(MAX_OPS_BEFORE_CRASH))
            _call_capturing_error(self._queue[0][0])


def _call_capturing_error(work: Callable[[], T]) -> T | BaseException:
    try:
        return work()
    except (Exception, PowerLossInterrupt) as error:
        return error


class SimProcess:
    """One run of a member's process. ``name`` identifies the process in traces. ``disk`` keeps its
    contents after the process exits."""

    def __init__(
        self, scheduler: EventScheduler, name: str, disk: SimDisk, clock: SkewedClock
    ) -> None:
        self.scheduler = scheduler
        self.name = name
        self.disk = disk
        self.clock = clock
        self.alive = True
        self.paused_until = 0.0
        self.deferred_events: list[ScheduledEventHandle] = []
        """The queue of events to run when the current pause ends."""
        self.random = scheduler.derive_random(name)
        self.stall_probability = self.random.choice([0.0, 0.01, 0.2])
        """The fraction of writes that have to wait for the disk."""
        self.files: dict[int, OpenFile] = {}
        self.threads: list[SimWorkerThread] = []
        self.calls: dict[SimClientCall, None] = {}
        self.loop = SimEventLoop(self)  # type: ignore[abstract] # only abstract in the stubs
        scheduler.processes.append(self)

    def to_local_time(self, when: float) -> float:
        return self.clock.to_local_time(when)

    def wall_time(self) -> float:
        return START_UNIX_TIME + self.clock.to_local_time(self.scheduler.now)

    def sample_sync_duration(self) -> float:
        """Return a random duration for a sync, in seconds."""
        base = self.random.expovariate(1 / MEAN_SYNC_SECONDS)
        return self.disk.slowness * base + self.disk.extra_sync_delay(self.scheduler.now)

    def sample_write_duration(self) -> float:
        """Return a random duration for a write, in seconds."""
        stall = WRITE_STALL_SECONDS if self.random.random() < self.stall_probability else 0.0
        return self.disk.slowness * WRITE_SECONDS + stall

    def run_in_context(self, work: Callable[[], T]) -> T:
        """Call a function from simulator code as if this process were running it."""
        assert self.alive, f"{self.name} has ended"
        enter_process_context(self, self.scheduler)
        try:
            return work()
        finally:
            exit_process_context(self.scheduler)

    def run_event(self, work: Callable[[], object]) -> None:
        """Run a callback immediately as a separate event in this process."""
        if self.alive:
            self.scheduler.dispatch(ScheduledEventHandle(work, (), self, self.scheduler.now))

    def pause(self, seconds: float) -> None:
        """Freeze the process. Its events are held back until it resumes, and then they run in
        order."""
        self.paused_until = max(self.paused_until, self.scheduler.now + seconds)
        self.scheduler.call_later(seconds, self._resume_if_due)

    def resume(self) -> None:
        """End a pause early."""
        self.paused_until = self.scheduler.now
        self._resume_if_due()

    def _resume_if_due(self) -> None:
        if self.scheduler.now >= self.paused_until:  # the pause may have been extended
            events, self.deferred_events = self.deferred_events, []
            self.scheduler.prepend_events(events)

    def spawn_task(self, coro: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self.run_in_context(lambda: self.loop.create_task(coro))

    def kill(self, *, power_cut: bool) -> None:
        """Kill the process immediately. With ``power_cut``, some unsynced data is also lost."""
        assert self.alive, f"{self.name} has ended"
        enter_process_context(self, self.scheduler)
        try:
            for thread in self.threads:
                thread.interrupt_job(self.random)
        finally:
            exit_process_context(self.scheduler)
        self.alive = False
        self.disk.release_locks()
        self.disk.lose_power_after(None)
        self.files.clear()
        if power_cut:
            self.disk.simulate_power_loss(self.random)


class DeterministicFuture(asyncio.Future[Any]):
    """A future with a deterministic hash. Futures are stored in sets, whose iteration order can
    determine the order in which tasks wake up."""

    def __init__(self, loop: SimEventLoop) -> None:
        super().__init__(loop=loop)
        self._id = loop.next_id()

    def __hash__(self) -> int:
        return self._id


class DeterministicTask(asyncio.Task[Any]):
    """A task with a deterministic hash. See `DeterministicFuture`."""

    def __init__(
        self, loop: SimEventLoop, coro: Coroutine[Any, Any, Any], name: str | None
    ) -> None:
        # The ID must be set first, because the base class hashes the task when adding it to a set.
        self._id = loop.next_id()
        super().__init__(coro, loop=loop, name=name)

    def __hash__(self) -> int:
        return self._id


class SimEventLoop(asyncio.AbstractEventLoop):
    """An event loop that runs on simulated time. It implements only the parts of the asyncio API
    that members use."""

    def __init__(self, process: SimProcess) -> None:
        self._process = process
        self._scheduler = process.scheduler
        self.tasks: set[asyncio.Task[Any]] = set()
        self._last_id = 0
        self._executor = SimWorkerThread(
            process, lambda: process.random.expovariate(1 / MEAN_EXECUTOR_SECONDS)
        )

    def next_id(self) -> int:
        self._last_id += 1
        return self._last_id

    def time(self) -> float:
        return self._process.clock.to_local_time(self._scheduler.now)

    def call_soon(  # type: ignore[override] # returns a compatible handle
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> ScheduledEventHandle:
        return self._scheduler.call_soon(callback, *args, process=self._process, context=context)

    def call_soon_threadsafe(  # type: ignore[override] # returns a compatible handle
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> ScheduledEventHandle:
        return self._scheduler.call_soon(callback, *args, process=self._process, context=context)

    def call_later(  # type: ignore[override] # returns a compatible handle
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> ScheduledEventHandle:
        duration = self._process.clock.to_simulated_duration(delay)
        return self._scheduler.call_later(
            duration, callback, *args, process=self._process, context=context
        )

    def call_at(  # type: ignore[override] # returns a compatible handle
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> ScheduledEventHandle:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return DeterministicFuture(self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: Any = None
    ) -> asyncio.Task[T]:
        """Create a task and keep a reference until it is done. Otherwise, garbage collection could
        run its ``finally`` blocks at an arbitrary time after the process was killed."""
        task = DeterministicTask(self, coro, name)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        future: asyncio.Future[T] = self.create_future()

        def on_done(result: Any) -> None:
            if future.cancelled():
                return
            if isinstance(result, BaseException):
                future.set_exception(result)
            else:
                future.set_result(result)

        self._executor.submit(lambda: func(*args), on_done)
        return future

    def report_failure(self, message: str, error: BaseException | None = None) -> None:
        """Record an unhandled error. Any such error causes the simulation run to fail."""
        text = f"{self._process.name}: {message}"
        if error is not None:
            text += "\n" + "".join(traceback.format_exception(error))
        self._scheduler.failures.append(text)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._process.alive:
            self.report_failure(str(context.get("message")), context.get("exception"))

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.call_exception_handler(context)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self._process.alive

    def is_closed(self) -> bool:
        return not self._process.alive
