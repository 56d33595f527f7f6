"""Runs a member in a background thread, for programs without an event loop.

KeyboardInterrupt can be raised between any two lines of the caller's thread. So that thread opens
nothing, and waits only on plain locks, which an exception cannot leave half updated. The member's
thread does all the work, and signals never interrupt it.
"""

from __future__ import annotations

import _thread
import asyncio
import atexit
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, Unpack

import uvloop

from kvorum.common.config import ServerConfig, make_config
from kvorum.common.threads import ThreadPool
from kvorum.embed.green import refuse_green_threads
from kvorum.embed.member import Member, note_failure
from kvorum.member.server.errors import MemberRemoved

if TYPE_CHECKING:
    from kvorum.common.config.given import Settings

OnFatal = Callable[[BaseException], object]

INTERRUPTS: Final = 2
"""How many times Ctrl-C is delayed until the member has stopped. The next one ends the wait, so
that a disk that hangs cannot trap the user. The member then keeps stopping in the background."""
THREADS: Final = 8
"""The maximum number of threads for the member's occasional blocking calls, such as DNS lookups."""
_POLL: Final = 0.05
"""Seconds after which a waiting thread checks again, in case it has missed its wake-up."""

_running: Final[set[BackgroundMember]] = set()


@contextmanager
def run(
    *, on_fatal: OnFatal | None = None, **settings: Unpack[Settings]
) -> Iterator[BackgroundMember]:
    """Run a member in a background thread while the ``with`` block runs. The arguments and errors
    are those of `start`.

    If the member fails, leaving the block raises its error. If the block raises an exception of its
    own, that one propagates, with the member's error as a note.
    """
    member = BackgroundMember(make_config(**settings), on_fatal)
    try:
        member._start()
        yield member
        member._end()
    except BaseException as error:
        try:
            member._end()
        finally:
            member._end()  # a second Ctrl-C may have come before the first call
        note_failure(error, member.failure)
        raise
    member.stop()


def start(*, on_fatal: OnFatal | None = None, **settings: Unpack[Settings]) -> BackgroundMember:
    """Start a member in a background thread, and return it once it serves clients. It runs until
    you call its ``stop``, or until the program exits. The settings are those of `config`.

    If the member fails while it runs, it closes its ports and files. Then ``on_fatal`` is called
    with the error, in a separate thread.

    Raises the exceptions of `config` and `Member.start`.
    """
    member = BackgroundMember(make_config(**settings), on_fatal)
    try:
        member._start()
        return member
    except BaseException:
        try:
            member._end()
        finally:
            member._end()  # a second Ctrl-C may have come before the first call
        raise


class BackgroundMember:
    """A member that runs in a background thread. `start` and `run` create it. All threads can use
    it."""

    def __init__(self, config: ServerConfig, on_fatal: OnFatal | None) -> None:
        if on_fatal is not None and not callable(on_fatal):
            raise TypeError(f"on_fatal must be a function, not {on_fatal!r}")
        self.failure: BaseException | None = None
        """The error that stopped the member, or None."""
        self._member = Member(config)
        self._on_fatal = on_fatal
        self._process = os.getpid()
        self._thread = threading.Thread(target=self._run, name="kvorum", daemon=True)
        self._settled, self._ended = _Flag(), _Flag()
        self._has_served = self._must_stop = self._is_abandoned = False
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
            self._end()
        except BaseException:
            try:
                self._end()
            finally:
                self._end()  # a second Ctrl-C may have come before the first call
            raise
        if self.failure is not None and self._is_here:
            raise self.failure

    # In the caller's thread

    @property
    def _is_here(self) -> bool:
        return self._process == os.getpid()

    def _start(self) -> None:
        refuse_green_threads()
        # A member whose caller stopped waiting for it may still hold the same files.
        for other in _running.copy():
            if other._must_stop and other.config.data_dir == self.config.data_dir:
                other._wait(other._ended)
        # `Thread.start` waits on a condition, which is not safe from Ctrl-C.
        _thread.start_new_thread(self._launch, ())
        self._wait(self._settled)
        if not self._is_here:
            raise RuntimeError("this process was forked while the member was starting")
        if not self._has_served:
            raise self.failure or RuntimeError("the program exited while the member was starting")

    def _end(self, interrupts: int = INTERRUPTS) -> None:
        """Tell the member to stop, and wait for its thread."""
        try:
            # The thread adds itself to `_running` before it reads this. So if it is not there yet,
            # it will not open anything.
            self._must_stop = True
            if self in _running and self._is_here:
                with suppress(RuntimeError):  # the event loop is closed
                    self._wake()
                if not self._is_abandoned:
                    self._wait(self._ended)
            if self._ended.is_set and self._thread.is_alive():
                self._thread.join()
        except BaseException:
            if interrupts:
                self._end(interrupts - 1)
            else:
                self._is_abandoned = True
            raise

    def _wait(self, flag: _Flag) -> None:
        while not flag.is_set and self._is_here:
            flag.wait(_POLL)

    # In other threads

    def _launch(self) -> None:
        try:
            self._thread.start()
        except RuntimeError as error:
            self.failure = error
            self._settled.set()

    def _run(self) -> None:
        _running.add(self)
        try:
            if not self._must_stop:
                with ThreadPool(THREADS, "kvorum") as pool:
                    self._run_loop(pool)
        except BaseException as error:
            self.failure = self.failure or error
        try:
            if self._on_fatal and self.failure and self._has_served and not self._must_stop:
                threading.Thread(
                    target=self._on_fatal, args=(self.failure,), name="kvorum-on-fatal", daemon=True
                ).start()
        finally:
            self._ended.set()
            self._settled.set()
            _running.discard(self)

    def _run_loop(self, pool: ThreadPool) -> None:
        # This does not use `asyncio.Runner`, which needs a new thread to close the loop. Python
        # 3.12 cannot start one while the program exits.
        loop = uvloop.new_event_loop()
        try:
            loop.set_default_executor(pool)
            loop.run_until_complete(self._live())
        finally:
            try:
                loop.run_until_complete(_cancel_others())
                loop.run_until_complete(loop.shutdown_asyncgens())
                pool.shutdown()
            finally:
                loop.close()

    async def _live(self) -> None:
        """Serve until the member fails or is told to stop, which can happen while it starts."""
        member, loop, told = self._member, asyncio.get_running_loop(), asyncio.Event()
        self._wake = lambda: loop.call_soon_threadsafe(told.set)
        if self._must_stop:
            return
        end, starting = loop.create_task(told.wait()), loop.create_task(member.start())
        await asyncio.wait((starting, end), return_when=asyncio.FIRST_COMPLETED)
        if starting.cancel():
            await asyncio.wait((starting,))
        if starting.cancelled():
            return
        starting.result()
        try:
            self._has_served = True
            self._settled.set()
            await asyncio.wait((member.server.failure, end), return_when=asyncio.FIRST_COMPLETED)
            self.failure = member.failure
            if self.failure is not None and not isinstance(self.failure, MemberRemoved):
                await member.abdicate()
        finally:
            await member.stop()
        self.failure = member.failure


class _Flag:
    """Like `threading.Event`, but an exception in a waiting thread cannot break it."""

    def __init__(self) -> None:
        self.is_set = False
        self._gate = threading.Lock()
        self._gate.acquire()

    def set(self) -> None:
        if not self.is_set:
            self.is_set = True
            self._gate.release()

    def wait(self, timeout: float) -> None:
        """Wait until the flag is set. Only one thread is woken, the others run into the timeout."""
        self._gate.acquire(timeout=timeout)


async def _cancel_others() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@atexit.register
def _stop_all() -> None:
    """Stop the members that still run. Python calls this after all threads except daemon threads
    have finished, so they can use the member until then."""
    members = [member for member in _running.copy() if member._is_here]
    # Clients come first, because they need the member to release their locks and leases.
    if members and (clients := sys.modules.get("kvorum.client.blocking.background")):
        clients.end_all()
    for member in members:
        member._end()
