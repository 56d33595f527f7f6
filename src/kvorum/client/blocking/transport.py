"""Executes plans in the caller's thread."""

from __future__ import annotations

import os
import sys
import threading
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.net.lookup import keep_for_retry
from kvorum._wire.net.urls import URL
from kvorum.client.blocking.connection import Connection
from kvorum.client.blocking.stream_primitives import StreamingCall
from kvorum.client.plan import (
    KEEP_STREAM_OPEN,
    PAUSE,
    DeadlineExceeded,
    DetachedStep,
    Plan,
    RpcAttemptStep,
    SleepStep,
)
from kvorum.client.session import SharedConnectionState, format_unclosed_warning

if TYPE_CHECKING:
    from kvorum.client.blocking.background_runner import BackgroundRunner

T = TypeVar("T")

_MAX_IDLE_CONNECTIONS: Final = 32
"""Idle connections to one server that are kept for later calls."""
_SHORTEST_SLEEP_SECONDS: Final = 1e-9
"""With 0, gevent would not look at its sockets and timers."""

_transports: Final[WeakSet[Transport]] = WeakSet()


class Transport:
    """A pool with one connection for each concurrent call. After a fork, the child process opens
    its own connections."""

    _pid = 0
    """The ID of the process that created the transport, or 0 until ``__init__`` has finished."""

    def __init__(self, session: SharedConnectionState) -> None:
        if session.attach is not None:
            session.attach()  # the session may be from before a fork
        self.session = session
        self.acquired: list[object] = []
        """Resources obtained through `acquire`, possibly without keeping a reference. Anything
        without a reference is released (see `aio.keeper`)."""
        self.before_close: Callable[[Transport], object] | None = None
        """Stops the leader jobs, while their functions can still use the client."""
        self._idle: dict[URL, list[Connection]] = {}
        self._streams: WeakSet[StreamingCall] = WeakSet()
        self._background: BackgroundRunner | None = None
        self._closed = False
        self._background_lock = threading.Lock()
        self._reset_locks: dict[int, threading.RLock] = {}
        """One lock for each process ID, so that no fork inherits a lock that is held."""
        self._pid = os.getpid()
        _transports.add(self)

    def can_read_at_once(self) -> bool:
        """Whether the caller may use shared memory without `run`, which lets greenlets run."""
        session = self.session
        is_due = "gevent.monkey" in sys.modules and monotonic() > session.pause_at
        return session.may_share and not (is_due or self._closed)

    def run(self, plan: Plan[T]) -> T:
        """Return the plan's result. If this is interrupted, requests that were already sent may
        still take effect."""
        if self._closed:
            raise RuntimeError("the client is closed")
        try:
            step = next(plan)
            while True:
                if type(step) is RpcAttemptStep:
                    try:
                        response = self._send(step)
                    except RpcError as error:
                        step = plan.throw(error)
                    else:
                        step = plan.send(response)
                else:
                    self._wait(step)  # type: ignore[arg-type]
                    step = plan.send(None)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        except BaseException:
            plan.close()
            raise

    def _wait(self, step: SleepStep | DetachedStep) -> None:
        if self._closed:
            raise RuntimeError("the client is closed")
        if step is PAUSE:
            if "gevent.monkey" in sys.modules:
                time.sleep(_SHORTEST_SLEEP_SECONDS)
        elif isinstance(step, SleepStep):
            time.sleep(step.seconds)
        elif step.may_overrun:
            background = self.background
            background.call_soon(lambda: background.transport.detach(step.plan))
        else:
            self.run(step.plan)  # most applications never need the background thread

    def _send(self, step: RpcAttemptStep) -> Any:
        if self._pid != os.getpid():
            self._reset_after_fork()
        if self._closed:
            raise RuntimeError("the client is closed")
        if self._background is not None:
            self._background.check_not_own_thread()
        if step.response_count == KEEP_STREAM_OPEN:
            return self._open_stream(step)
        url = step.endpoint.url
        connection = self._pop_idle_connection(url)
        if connection is None or connection.confirmed_at < step.endpoint.broken_at:
            started_at = monotonic()
            connection = self._find_working_connection(step, connection)
            step = step.subtract_time_since(started_at)
        try:
            return connection.call(step)
        finally:
            idle = self._idle.setdefault(url, [])
            if connection.is_reusable and len(idle) < _MAX_IDLE_CONNECTIONS and not self._closed:
                idle.append(connection)
            else:
                connection.close()

    def _find_working_connection(self, step: RpcAttemptStep, idle: Connection | None) -> Connection:
        """Return a connection that has worked since the last one broke. The others are kept until a
        new one is open, because that may be impossible, as in an outage of DNS."""
        url, timeout = step.endpoint.url, step.timeout
        suspects: list[Connection] = []
        try:
            while idle is not None:
                if idle.confirmed_at >= step.endpoint.broken_at:
                    return idle
                if idle.probe():
                    timeout = step.timeout / 2  # leave time to use it if it responds
                suspects.append(idle)
                idle = self._pop_idle_connection(url)
            connection = self._connect(step._replace(timeout=timeout))
            while suspects:
                suspects.pop().close()
            return connection
        finally:
            self._idle.setdefault(url, [])[:0] = suspects
            if self._closed:
                self._close_idle()

    def _open_stream(self, step: RpcAttemptStep) -> tuple[StreamingCall, bytes]:
        """Start a streaming call on its own connection."""
        deadline = monotonic() + step.timeout
        connection = self._connect(step)
        try:
            stream = StreamingCall(connection, step)
            first_response = stream.read(deadline)
        except BaseException as error:
            connection.close()
            if isinstance(error, DeadlineExceeded):
                raise RpcError(Code.DEADLINE_EXCEEDED, "no response in time") from None
            raise
        self._streams.add(stream)
        return stream, first_response

    def _connect(self, step: RpcAttemptStep) -> Connection:
        session, settings = self.session, self.session.settings
        timeout = min(step.timeout, settings.connect_timeout)
        try:
            return Connection(step.endpoint.url, settings.credentials, session.limits, timeout)
        except RpcError:
            keep_for_retry(step.endpoint.url.host)  # the lookup may have left too little time
            raise

    def _pop_idle_connection(self, url: URL) -> Connection | None:
        """Return an idle connection that still works, if there is one."""
        idle = self._idle.get(url)
        while idle:
            try:
                connection = idle.pop()
            except IndexError:  # another thread took it first
                break
            if connection.is_alive():
                return connection
            connection.close()
        return None

    def _close_inherited_connections(self) -> None:
        pools, self._idle = self._idle, {}
        for idle in pools.values():
            for connection in idle:
                with suppress(OSError):
                    connection.close_after_fork()

    def _reset_after_fork(self) -> None:
        """Start without connections in a fork, because the existing ones belong to the parent."""
        if self.session.attach is not None:
            self.session.attach()  # first, so that it is repeated after an error
        pid = os.getpid()
        with self._reset_locks.setdefault(pid, threading.RLock()):
            if self._pid == pid:
                return
            self._close_inherited_connections()  # a fork in C code has skipped the hook
            self._background = None
            # A thread of the parent may have held the old lock during the fork, and nothing in this
            # process would ever release it.
            self._background_lock = threading.Lock()
            self._pid = pid  # last, because other threads use the transport as soon as it matches

    @property
    def background(self) -> BackgroundRunner:
        """The thread that runs everything that is held or mirrored."""
        if self._pid != os.getpid():
            self._reset_after_fork()
        # Without the lock, because Celery's signal handlers can interrupt a call and make another.
        if (background := self._background) is not None and not self._closed:
            return background
        with self._background_lock:
            if self._closed:
                raise RuntimeError("the client is closed")
            if self._background is None:
                from kvorum.client.blocking.background_runner import BackgroundRunner

                self._background = BackgroundRunner(self.session)
            return self._background

    def close(self) -> None:
        """Release all resources, then stop the thread and close all connections."""
        try:
            if self.before_close is not None:
                self.before_close(self)
        finally:
            self._release_and_disconnect()

    def _release_and_disconnect(self) -> None:
        self._closed = True
        self.session.forget_shared_records()
        if self._pid != os.getpid():
            return
        with self._background_lock:
            background, self._background = self._background, None
        if background is not None:
            background.close()
        for stream in list(self._streams):
            stream.interrupt()
        self._close_idle()

    def _close_idle(self) -> bool:
        """Close all idle connections, and return whether there were any."""
        pools, self._idle = self._idle, {}
        # A copy, because a call that is just ending in another thread may add to it.
        idle = [connection for pool in pools.copy().values() for connection in pool]
        for connection in idle:
            connection.close()
        return bool(idle)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return  # modules may be gone already, and the sockets end with the process
        if self._pid != os.getpid():
            return
        background, self._background = self._background, None  # the thread notices this and stops
        if self._close_idle() or background is not None:
            warnings.warn(
                format_unclosed_warning(self.session), ResourceWarning, stacklevel=2, source=self
            )


def _close_inherited_connections() -> None:
    """Do this at once, because a daemon closes all descriptors, and then reuses their numbers."""
    for transport in list(_transports):
        transport._close_inherited_connections()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_connections)
