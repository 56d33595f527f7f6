"""A clock that stands still until all threads wait, and then jumps to the first of their deadlines.

So a timeout costs no time, and a busy machine causes none. While the clock is installed, it governs
the functions of `time`, and the waits of new threads: in event loops, on conditions, and for the
blocking client's sockets. Linux says whether those threads and the member have anything left to do.
"""

from __future__ import annotations

import os
import select
import sys
import threading
import time
from asyncio.selector_events import BaseSelectorEventLoop
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime, tzinfo
from functools import lru_cache, partial
from math import inf
from types import ModuleType, SimpleNamespace
from typing import Any, Final

import pytest

from harness.polling import HANG_SECONDS
from kvorum.client.aio import leader_job
from kvorum.client.blocking import background_runner
from kvorum.client.blocking import leader_job as blocking_leader_job
from kvorum.client.blocking.connection import Connection

_REAL: Final = SimpleNamespace(
    monotonic=time.monotonic,
    time=time.time,
    sleep=time.sleep,
    clock_gettime=time.clock_gettime,
    wait=threading.Condition.wait,
    init_loop=BaseSelectorEventLoop.__init__,
    receive=Connection._receive,
)


class Clock:
    def __init__(self) -> None:
        self.now = 0.0
        self._tick_lock = threading.RLock()
        self._is_installed = False
        self._wall_offset = 0.0
        self._real_threads: set[threading.Thread] = set()
        """Those that are older than the clock, such as the test's own. They wait in real time."""
        self._real_thread_ids: set[str] = set()
        self._waits: dict[threading.Thread, tuple[float, Callable[[], object]]] = {}
        """Until when each thread waits, and how to wake it."""
        self._interrupted: set[threading.Thread] = set()
        self._busy_until: dict[object, float] = {}

    @contextmanager
    def install(self) -> Iterator[None]:
        self.now = max(self.now, _REAL.monotonic())
        self.disown_threads()
        fakes = {name: getattr(self, f"_{name}") for name in ("monotonic", "time", "sleep")}
        by_id = {id(getattr(_REAL, name)): fake for name, fake in fakes.items()}
        with pytest.MonkeyPatch.context() as patch:
            for module in list(sys.modules.values()):
                if isinstance(module, ModuleType) and "pytest" not in module.__name__:
                    for name, value in list(vars(module).items()):
                        if id(value) in by_id:
                            patch.setattr(module, name, by_id[id(value)])
            for module in (leader_job, blocking_leader_job):
                patch.setattr(module, "datetime", _Datetime)
            patch.setattr(time, "clock_gettime", self._clock_gettime)
            patch.setattr(threading.Condition, "wait", _wait_for_condition)
            patch.setattr(BaseSelectorEventLoop, "__init__", _init_loop)
            patch.setattr(Connection, "_receive", _receive)
            # A plain lock is the only thing that a caller waits for which cannot be patched.
            locks = SimpleNamespace(**vars(threading) | {"Lock": threading.Semaphore})
            patch.setattr(background_runner, "threading", locks)
            self._is_installed = True
            self.reset_date()
            try:
                yield
            finally:
                self._is_installed = False
                _open_status.cache_clear()

    def reset_date(self) -> None:
        """Let `time.time` agree with `datetime.now`, which is patched only for leader jobs."""
        self._wall_offset = _REAL.time() - self.now

    # --- for the test's thread ------------------------------------------------------------------

    def list_threads(self) -> list[threading.Thread]:
        return [thread for thread in threading.enumerate() if thread not in self._real_threads]

    def disown_threads(self) -> None:
        """Ignore the threads that exist now, such as those that a failed trial has left."""
        self._real_threads = set(threading.enumerate())
        self._real_thread_ids = set(os.listdir("/proc/self/task"))

    def wait_until_idle(self, member_threads: Sequence[str]) -> None:
        """Return when nothing will happen until time passes."""
        started_at = _REAL.monotonic()
        while (now := _REAL.monotonic()) < started_at + HANG_SECONDS:
            _REAL.sleep(min(0.0002 + (now - started_at) / 3, 0.02))
            # Twice, because a thread may wake one that was just looked at, and then go to sleep.
            activity = self._read_activity(member_threads)
            # In between, or a request could start unseen, and its member sleep during a sync.
            if any(now < until for until in self._busy_until.copy().values()):
                continue
            if activity is not None and activity == self._read_activity(member_threads):
                return
        raise AssertionError("the clients or the member never come to rest")

    def _read_activity(self, member_threads: Sequence[str]) -> list[bytes] | None:
        """Return how often each thread has run, or None if one is running."""
        counts = []
        # Python stops listing a thread before it wakes those that wait for its end.
        own_threads = sorted(set(os.listdir("/proc/self/task")) - self._real_thread_ids)
        for thread_id in *own_threads, *member_threads:
            try:
                status = os.pread(_open_status(thread_id), 4096, 0)
            except OSError:  # it has ended
                _open_status.cache_clear()
                return None
            if b"\nState:\tS" not in status:
                return None
            counts.append(status[status.rindex(b"\nvoluntary_ctxt_switches") :])
        return counts

    def advance(self, limit: float) -> None:
        """Move on to the next deadline, or to ``limit`` if that is earlier."""
        waits = self._waits.copy().values()
        # A little further, so that no rounding error leaves time on a deadline.
        self.now = max(self.now, min([limit, *(deadline for deadline, _ in waits)])) + 1e-5
        for deadline, wake in waits:
            if deadline <= self.now:
                wake()

    # --- for any thread -------------------------------------------------------------------------

    def tick(self, seconds: float) -> float:
        """Let a little time pass, without waking anybody, and return the new time."""
        with self._tick_lock:
            self.now += seconds
            return self.now

    def interrupt(self, thread: threading.Thread) -> None:
        """Raise KeyboardInterrupt in a thread's current or next wait."""
        self._interrupted.add(thread)
        if wait := self._waits.get(thread):
            wait[1]()

    def stay_busy(self, reason: object, real_seconds: float = inf) -> None:
        """Stand still for this long, or until the next call with this reason."""
        if real_seconds:
            self._busy_until[reason] = _REAL.monotonic() + real_seconds
        else:
            self._busy_until.pop(reason, None)

    @property
    def governs_thread(self) -> bool:
        return self._is_installed and threading.current_thread() not in self._real_threads

    @contextmanager
    def waiting(self, seconds: float | None, wake: Callable[[], object]) -> Iterator[None]:
        """Call ``wake`` when the time is up. The block must wait for that."""
        thread = threading.current_thread()
        self._waits[thread] = self.now + (inf if seconds is None else seconds), wake
        try:
            if thread in self._interrupted:
                wake()
            yield
        finally:
            del self._waits[thread]
        if thread in self._interrupted:
            self._interrupted.remove(thread)
            raise KeyboardInterrupt

    # Modules that are imported in the meantime keep these, so they must also work afterwards.

    def _monotonic(self) -> float:
        return self.now if self._is_installed else _REAL.monotonic()

    def _time(self) -> float:
        return self.now + self._wall_offset if self._is_installed else _REAL.time()

    def _clock_gettime(self, clock_id: int) -> float:
        return self.now if clock_id == time.CLOCK_BOOTTIME else _REAL.clock_gettime(clock_id)

    def _sleep(self, seconds: float) -> None:
        if self.governs_thread:
            threading.Event().wait(seconds)
        else:
            _REAL.sleep(seconds)


clock: Final = Clock()


class _Datetime(datetime):
    @classmethod
    def now(cls, tz: tzinfo | None = None) -> Any:
        return datetime.fromtimestamp(time.time(), tz)


class _Descriptor(int):
    """Unlike a file object, this can be left to the garbage collector without a warning."""

    def __del__(self) -> None:
        os.close(self)


@lru_cache(maxsize=64)
def _open_status(thread_id: str) -> int:
    return _Descriptor(os.open(f"/proc/{thread_id}/task/{thread_id}/status", os.O_RDONLY))


def _wait_for_condition(condition: Any, timeout: float | None = None) -> bool:
    if not clock.governs_thread or (timeout is not None and timeout <= 0):
        return _REAL.wait(condition, timeout)
    waiter = threading.Lock()
    waiter.acquire()
    condition._waiters.append(waiter)
    state = condition._release_save()
    try:
        with clock.waiting(timeout, partial(_release, waiter)):
            waiter.acquire()
    finally:
        condition._acquire_restore(state)
        if not (is_notified := waiter not in condition._waiters):
            condition._waiters.remove(waiter)
    return is_notified


def _release(waiter: Any) -> None:
    with suppress(RuntimeError):  # it has just been notified
        waiter.release()


def _init_loop(loop: Any, selector: Any = None) -> None:
    _REAL.init_loop(loop, selector)
    real_select = loop._selector.select

    def select_events(timeout: float | None) -> Any:
        if timeout == 0 or not clock.governs_thread:
            return real_select(timeout)
        with clock.waiting(timeout, loop._write_to_self):
            return real_select(None)

    loop._selector.select = select_events


def _receive(connection: Connection, deadline: float) -> None:
    if clock.governs_thread and deadline > clock.now:
        poller = select.poll()
        with open(os.eventfd(0), "wb", buffering=0) as alarm:
            poller.register(alarm, select.POLLIN)
            with suppress(ValueError):  # another thread has closed the socket
                poller.register(connection._socket, select.POLLIN)
                with clock.waiting(deadline - clock.now, partial(_ring, alarm)):
                    poller.poll()
    _REAL.receive(connection, deadline)


def _ring(alarm: Any) -> None:
    with suppress(ValueError):  # the wait has just ended
        alarm.write((1).to_bytes(8, sys.byteorder))
