"""One run of one member: its event loop, its threads, its clock, its open files.

A process ends at any moment, and then nothing of it ever runs again: its events are passed over,
its tasks are kept and never woken, and the blocking calls it was in are carried out only in part.
"""

from __future__ import annotations

import asyncio
import traceback
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from contextvars import Context
from random import Random
from typing import TYPE_CHECKING, Any, Final, TypeVar

from sim.disk import OpenFile, PowerLossInterrupt, SimDisk
from sim.world import (
    START_UNIX_TIME,
    EventHandle,
    EventScheduler,
    enter_process_context,
    exit_process_context,
)

if TYPE_CHECKING:
    from sim.calls import SimClientCall

T = TypeVar("T")

MAX_OPS_BEFORE_CRASH: Final = 12
"""File operations after which a blocking call that was cut off may have stopped."""
MEAN_SYNC_SECONDS: Final = 0.002
WRITE_SECONDS: Final = 0.0001
WRITE_STALL_SECONDS: Final = 0.005
"""Seconds that a write takes when the system's memory is full of what waits for the disk."""
MEAN_EXECUTOR_SECONDS: Final = 0.003


class SkewedClock:
    """A clock that is off by ``offset`` seconds and gains ``drift`` seconds a second."""

    def __init__(self, offset: float = 0.0, drift: float = 0.0) -> None:
        self.offset = offset
        self.rate = 1.0 + drift

    def to_local_time(self, now: float) -> float:
        """What it shows at a moment of the world."""
        return self.offset + now * self.rate

    def to_simulated_duration(self, seconds: float) -> float:
        """The world's seconds in which it goes on by ``seconds``."""
        return seconds / self.rate


class SimWorkerThread:
    """A thread that does one piece of work after the other.

    A piece is carried out at the moment when it ends; were the process to end before, it is
    carried out up to some file operation (`SimProcess.kill`).
    """

    def __init__(self, process: SimProcess, sample_duration: Callable[[], float]) -> None:
        self._process = process
        self._sample_duration = sample_duration
        self._queue: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._busy = False
        process.threads.append(self)

    def submit(self, work: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        """``on_done`` gets the result or the exception, on the loop."""
        self._queue.append((work, on_done))
        if not self._busy:
            self._start_next_job()

    @property
    def pending(self) -> bool:
        return bool(self._queue)

    def drain_without_callbacks(self) -> None:
        """Do all that was submitted now, and report nothing."""
        while self._queue:
            work, _ = self._queue.popleft()
            _call_capturing_error(work)

    def drain(self) -> None:
        """Do all that was submitted now, and report it."""
        while self._queue:
            work, on_done = self._queue.popleft()
            on_done(_call_capturing_error(work))

    def _start_next_job(self) -> None:
        self._busy = True
        self._process.scheduler.call_later(
            self._sample_duration(), self._complete_job, process=self._process
        )

    def _complete_job(self) -> None:
        if not self._queue:  # `drain_without_callbacks` was faster
            self._busy = False
            return
        work, on_done = self._queue.popleft()
        result = _call_capturing_error(work)
        self._process.scheduler.call_soon(on_done, result, process=self._process)
        self._busy = bool(self._queue)
        if self._busy:
            self._start_next_job()

    def interrupt_job(self, random: Random) -> None:
        """The process has ended in the middle of this."""
        if self._busy and self._queue:
            self._process.disk.lose_power_after(random.randrange(MAX_OPS_BEFORE_CRASH))
            _call_capturing_error(self._queue[0][0])


def _call_capturing_error(work: Callable[[], T]) -> T | BaseException:
    try:
        return work()
    except (Exception, PowerLossInterrupt) as error:
        return error


class SimProcess:
    """See the module. ``name`` is for traces; ``disk`` outlives the process."""

    def __init__(
        self, scheduler: EventScheduler, name: str, disk: SimDisk, clock: SkewedClock
    ) -> None:
        self.scheduler = scheduler
        self.name = name
        self.disk = disk
        self.clock = clock
        self.alive = True
        self.paused_until = 0.0
        self.deferred_events: list[EventHandle] = []
        """What waits for the end of a pause, in order."""
        self.random = scheduler.derive_random(name)
        self.stall_probability = self.random.choice([0.0, 0.01, 0.2])
        """The share of its writes that wait for the disk."""
        self.files: dict[int, OpenFile] = {}
        self.threads: list[SimWorkerThread] = []
        self.calls: dict[SimClientCall, None] = {}
        self.loop = SimEventLoop(self)  # type: ignore[abstract] # at run time nothing is
        scheduler.processes.append(self)

    def to_local_time(self, when: float) -> float:
        return self.clock.to_local_time(when)

    def wall_time(self) -> float:
        return START_UNIX_TIME + self.clock.to_local_time(self.scheduler.now)

    def sample_sync_duration(self) -> float:
        """Seconds that a sync of its disk takes."""
        base = self.random.expovariate(1 / MEAN_SYNC_SECONDS)
        return self.disk.slowness * base + self.disk.extra_sync_delay(self.scheduler.now)

    def sample_write_duration(self) -> float:
        """Seconds that a write takes."""
        stall = WRITE_STALL_SECONDS if self.random.random() < self.stall_probability else 0.0
        return self.disk.slowness * WRITE_SECONDS + stall

    def run_in_context(self, work: Callable[[], T]) -> T:
        """Run something as this process, from outside."""
        assert self.alive, f"{self.name} has ended"
        enter_process_context(self, self.scheduler)
        try:
            return work()
        finally:
            exit_process_context(self.scheduler)

    def run_event(self, work: Callable[[], object]) -> None:
        """Have something happen here now, as an event of its own."""
        if self.alive:
            self.scheduler.dispatch(EventHandle(work, (), self, self.scheduler.now))

    def pause(self, seconds: float) -> None:
        """Stand still; what happens meanwhile happens here afterwards, in order."""
        self.paused_until = max(self.paused_until, self.scheduler.now + seconds)
        self.scheduler.call_later(seconds, self._resume_if_due)

    def resume(self) -> None:
        """End a pause before its time."""
        self.paused_until = self.scheduler.now
        self._resume_if_due()

    def _resume_if_due(self) -> None:
        if self.scheduler.now >= self.paused_until:  # not if the pause has become longer since
            events, self.deferred_events = self.deferred_events, []
            self.scheduler.prepend_events(events)

    def spawn_task(self, coro: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self.run_in_context(lambda: self.loop.create_task(coro))

    def kill(self, *, power_cut: bool) -> None:
        """End it now: by a kill, or together with the power, so that what was not synced is lost
        in part."""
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
    """One whose place in a set is the same in every run: who is woken first depends on it."""

    def __init__(self, loop: SimEventLoop) -> None:
        super().__init__(loop=loop)
        self._id = loop.next_id()

    def __hash__(self) -> int:
        return self._id


class DeterministicTask(asyncio.Task[Any]):
    """See `DeterministicFuture`."""

    def __init__(
        self, loop: SimEventLoop, coro: Coroutine[Any, Any, Any], name: str | None
    ) -> None:
        self._id = loop.next_id()  # the base class puts it into a set
        super().__init__(coro, loop=loop, name=name)

    def __hash__(self) -> int:
        return self._id


class SimEventLoop(asyncio.AbstractEventLoop):
    """asyncio's loop, as far as members use it, on the world's time."""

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

    def call_soon(  # type: ignore[override] # a handle of ours is as good
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> EventHandle:
        return self._scheduler.call_soon(callback, *args, process=self._process, context=context)

    def call_soon_threadsafe(  # type: ignore[override] # a handle of ours is as good
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> EventHandle:
        return self._scheduler.call_soon(callback, *args, process=self._process, context=context)

    def call_later(  # type: ignore[override] # a handle of ours is as good
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> EventHandle:
        duration = self._process.clock.to_simulated_duration(delay)
        return self._scheduler.call_later(
            duration, callback, *args, process=self._process, context=context
        )

    def call_at(  # type: ignore[override] # a handle of ours is as good
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> EventHandle:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return DeterministicFuture(self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: Any = None
    ) -> asyncio.Task[T]:
        """Kept until it is done: were one that sleeps for ever collected, its ``finally`` would
        run, after the end of its process and whenever the collector likes."""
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
        """Something went wrong that nobody has caught."""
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
