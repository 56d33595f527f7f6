"""Runs a member in a background thread, for applications without an event loop.

KeyboardInterrupt can be raised between any two lines of the caller's thread. So that thread opens
nothing, and waits only on plain locks, which an exception cannot leave half updated. The member's
thread does all the work, and signals never interrupt it.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import TYPE_CHECKING, Final, Unpack

import uvloop

from kvorum._common import exit_hooks
from kvorum._common.thread_pool import ThreadPool
from kvorum._hosting.assembly import member_config
from kvorum._hosting.assembly.interpreter_check import check_interpreter
from kvorum._hosting.assembly.member import Member, add_failure_note
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import MemberRemovedError

if TYPE_CHECKING:
    from kvorum._member.config.typed_kwargs import Settings

FatalErrorCallback = Callable[[BaseException], object]

MAX_DEFERRED_INTERRUPTS: Final = 2
"""How many times Ctrl-C is delayed until the member has stopped. The next one ends the wait, so
that a disk that hangs cannot trap the user. The member then keeps stopping in the background."""
MAX_EXECUTOR_THREADS: Final = 8
"""The maximum number of threads for the member's occasional blocking calls, such as DNS lookups."""
_POLL_INTERVAL_SECONDS: Final = 0.05
"""Seconds after which a waiting thread checks again, in case it has missed its wake-up."""

_running_members: Final[set[BackgroundMember]] = set()


def run(
    *, on_fatal: FatalErrorCallback | None = None, **settings: Unpack[Settings]
) -> AbstractContextManager[BackgroundMember]:
    """Run a member in a background thread while the ``with`` block runs. The arguments and errors
    are those of `start`.

    If the member fails, leaving the block raises its error. If the block raises an exception of its
    own, that one propagates, with the member's error as a note.
    """
    return run_in_background(Member(member_config.config(**settings)), on_fatal)


@contextmanager
def run_in_background(
    inner: Member, on_fatal: FatalErrorCallback | None = None
) -> Iterator[BackgroundMember]:
    """Do the work of `run`, for a member that has not been started."""
    member = BackgroundMember(inner, on_fatal)
    try:
        member._start()
        yield member
        member._stop_and_wait()
    except BaseException as error:
        try:
            member._stop_and_wait()
        finally:
            member._stop_and_wait()  # a second Ctrl-C may have come before the first call
        add_failure_note(error, member.failure)
        raise
    member.stop()


def start(
    *, on_fatal: FatalErrorCallback | None = None, **settings: Unpack[Settings]
) -> BackgroundMember:
    """Start a member in a background thread, and return it once it serves clients. It runs until
    you call its ``stop``, or until the application exits. The settings are those of `config`,
    so the member opens no TCP port unless you name one.

    If the member fails while it runs, it closes its ports and files. Then ``on_fatal`` is called
    with the error, in a separate thread. A member fails if its disk is full, its directory is
    deleted, or it is removed from its cluster, for example. That does not terminate your
    application, except that LMDB aborts the process at some damaged pages, which the next start
    repairs.

    The member installs no signal handlers. Ctrl-C raises KeyboardInterrupt as usual, even while the
    member starts or stops. If its disk hangs, press Ctrl-C a few more times to stop waiting.
    SIGTERM loses no acknowledged write, but for a clean stop, handle it with ``sys.exit()``.

    If you never stop the member, it serves until your non-daemon threads and ``atexit`` handlers
    have finished. Your clients then release their locks and leases, and the member stops cleanly.

    After a fork, the member stays in the parent. The child can connect to ``client_url``, and
    cannot stop the member. It holds none of the member's ports or locks, so the parent can restart
    the member while the child runs. The child can run its own member, but not with a directory that
    was in use at the fork. If your application daemonizes, start the member afterwards.

    The member cannot run under ``python -O``, gevent or eventlet, so do not monkey-patch Python
    after starting it. Its worker processes exit when it stops.

    Raises the exceptions of `config` and `Member.start`.
    """
    member = BackgroundMember(Member(member_config.config(**settings)), on_fatal)
    try:
        member._start()
        return member
    except BaseException:
        try:
            member._stop_and_wait()
        finally:
            member._stop_and_wait()  # a second Ctrl-C may have come before the first call
        raise


class BackgroundMember:
    """A member that runs in a background thread. `start` and `run` create it. All threads can use
    it."""

    def __init__(self, member: Member, on_fatal: FatalErrorCallback | None) -> None:
        if on_fatal is not None and not callable(on_fatal):
            raise TypeError(f"on_fatal must be a function, not {on_fatal!r}")
        self.failure: BaseException | None = None
        """The error that stopped the member, or None."""
        self._member = member
        self._on_fatal = on_fatal
        self._owner_pid = os.getpid()
        self._thread = threading.Thread(target=self._run_thread, name="kvorum", daemon=True)
        self._startup_done, self._stopped = _InterruptSafeEvent(), _InterruptSafeEvent()
        self._has_served = self._stop_requested = self._is_abandoned = False
        self._wake: Callable[[], object] = lambda: None

    @property
    def config(self) -> ServerConfig:
        """The member's settings, with the ports that it has picked."""
        return self._member.config

    @property
    def client_url(self) -> str:
        """The URL at which clients on this machine can reach the member."""
        return self._member.client_url

    def stop(self) -> None:
        """Stop the member, and wait until its data is on disk and its ports and files are free. You
        can call this more than once. In a forked child, it does nothing.

        Raises ``failure`` if the member has failed, or could not write everything to disk.
        """
        try:
            self._is_abandoned = False
            self._stop_and_wait()
        except BaseException:
            try:
                self._stop_and_wait()
            finally:
                self._stop_and_wait()  # a second Ctrl-C may have come before the first call
            raise
        if self.failure is not None and self._is_owner_process:
            raise self.failure

    # In the caller's thread

    @property
    def _is_owner_process(self) -> bool:
        return self._owner_pid == os.getpid()

    def _start(self) -> None:
        check_interpreter()
        exit_hooks.register(_stop_all_members, exit_hooks.Stage.MEMBERS)
        # A member whose caller stopped waiting for it may still hold the same files.
        for other in _running_members.copy():
            if other._stop_requested and other.config.data_dir == self.config.data_dir:
                other._wait_for_event(other._stopped)
        # `Thread.start` waits on a condition, which is not safe from Ctrl-C.
        _thread.start_new_thread(self._start_thread, ())
        self._wait_for_event(self._startup_done)
        if not self._is_owner_process:
            raise RuntimeError("this process was forked while the member was starting")
        if not self._has_served:
            raise self.failure or RuntimeError("the program exited while the member was starting")

    def _stop_and_wait(self, interrupts: int = MAX_DEFERRED_INTERRUPTS) -> None:
        """Signal the member to stop, and wait for its thread."""
        try:
            # The thread adds itself to `_running_members` before it reads this. So if it is not
            # there yet, it will not open anything.
            self._stop_requested = True
            if self in _running_members and self._is_owner_process:
                with suppress(RuntimeError):  # the event loop is closed
                    self._wake()
                if not self._is_abandoned:
                    self._wait_for_event(self._stopped)
            if self._stopped.is_set and self._thread.is_alive():
                self._thread.join()
        except BaseException:
            if interrupts:
                self._stop_and_wait(interrupts - 1)
            else:
                self._is_abandoned = True
            raise

    def _wait_for_event(self, event: _InterruptSafeEvent) -> None:
        while not event.is_set and self._is_owner_process:
            event.wait(_POLL_INTERVAL_SECONDS)

    # In other threads

    def _start_thread(self) -> None:
        try:
            self._thread.start()
        except RuntimeError as error:
            self.failure = error
            self._startup_done.set()

    def _run_thread(self) -> None:
        _running_members.add(self)
        try:
            if not self._stop_requested:
                with ThreadPool(MAX_EXECUTOR_THREADS, "kvorum") as pool:
                    self._run_event_loop(pool)
        except BaseException as error:
            self.failure = self.failure or error
        try:
            if self._on_fatal and self.failure and self._has_served and not self._stop_requested:
                threading.Thread(
                    target=self._on_fatal, args=(self.failure,), name="kvorum-on-fatal", daemon=True
                ).start()
        finally:
            self._stopped.set()
            self._startup_done.set()
            _running_members.discard(self)

    def _run_event_loop(self, pool: ThreadPool) -> None:
        # This does not use `asyncio.Runner`, which needs a new thread to close the loop. Python
        # 3.12 cannot start one while the application exits.
        loop = uvloop.new_event_loop()
        try:
            loop.set_default_executor(pool)
            loop.run_until_complete(self._serve_until_stopped())
        finally:
            try:
                loop.run_until_complete(_cancel_other_tasks())
                loop.run_until_complete(loop.shutdown_asyncgens())
                pool.shutdown()
            finally:
                loop.close()

    async def _serve_until_stopped(self) -> None:
        """Serve until the member fails or is stopped, which can happen while it starts."""
        member, loop, stop_event = self._member, asyncio.get_running_loop(), asyncio.Event()
        self._wake = lambda: loop.call_soon_threadsafe(stop_event.set)
        if self._stop_requested:
            return
        stop_task, start_task = (
            loop.create_task(stop_event.wait()),
            loop.create_task(member.start()),
        )
        await asyncio.wait((start_task, stop_task), return_when=asyncio.FIRST_COMPLETED)
        if start_task.cancel():
            await asyncio.wait((start_task,))
        if start_task.cancelled():
            return
        start_task.result()
        try:
            self._has_served = True
            self._startup_done.set()
            await asyncio.wait(
                (member.server.failure, stop_task), return_when=asyncio.FIRST_COMPLETED
            )
            self.failure = member.failure
            if self.failure is not None and not isinstance(self.failure, MemberRemovedError):
                await member.step_down()
        finally:
            await member.stop()
        self.failure = member.failure


class _InterruptSafeEvent:
    """Like `threading.Event`, but an exception in a waiting thread cannot break it."""

    def __init__(self) -> None:
        self.is_set = False
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        if not self.is_set:
            self.is_set = True
            self._lock.release()

    def wait(self, timeout: float) -> None:
        """Wait until the event is set. Only one thread is woken; the others time out."""
        self._lock.acquire(timeout=timeout)


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _stop_all_members() -> None:
    for member in _running_members.copy():
        if member._is_owner_process:
            member._stop_and_wait()
