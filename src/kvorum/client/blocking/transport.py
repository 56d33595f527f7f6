"""Carries out plans in the caller's thread."""

from __future__ import annotations

import os
import threading
import time
import warnings
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

from kvorum.client.blocking.line import Line
from kvorum.client.blocking.streams import Stream
from kvorum.client.session import GOES_ON, Late, Plan, Send, Session, forgotten
from kvorum.common.errors import Code
from kvorum.common.h2.core.status import RpcError
from kvorum.common.net.urls import URL

if TYPE_CHECKING:
    from kvorum.client.blocking.background import Background

T = TypeVar("T")

_MOST_IDLE: Final = 32
"""Idle connections to one server that are kept for later calls."""


class Transport:
    """A pool with one connection for each concurrent call. After a fork, the child process opens
    its own connections."""

    _process = 0
    """The process that created it, or 0 until it is complete."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.acquired: list[object] = []
        """What the program holds through `acquire`, possibly without keeping a reference. Anything
        without a reference is released (see `aio.keeping`)."""
        self._idle: dict[URL, list[Line]] = {}
        self._streams: WeakSet[Stream] = WeakSet()
        self._background: Background | None = None
        self._closed = False
        self._starting = threading.Lock()
        self._process = os.getpid()

    def run(self, plan: Plan[T]) -> T:
        """Return the plan's result. If this is interrupted, requests that were already sent may
        still take effect."""
        try:
            step = next(plan)
            while True:
                if type(step) is Send:
                    try:
                        answer = self._send(step)
                    except RpcError as error:
                        step = plan.throw(error)
                    else:
                        step = plan.send(answer)
                else:
                    time.sleep(step.seconds)  # type: ignore[union-attr]
                    step = plan.send(None)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]

    def _send(self, send: Send) -> Any:
        if self._process != os.getpid():
            self._begin_anew()
        if self._closed:
            raise RuntimeError("the client is closed")
        if self._background is not None:
            self._background.check_caller()
        if send.answers == GOES_ON:
            return self._open(send)
        url = send.endpoint.url
        line = self._idle_line(url) or self._connect(send)
        try:
            return line.call(send)
        finally:
            idle = self._idle.setdefault(url, [])
            if line.is_free and len(idle) < _MOST_IDLE and not self._closed:
                idle.append(line)
            else:
                line.close()

    def _open(self, send: Send) -> tuple[Stream, bytes]:
        """Start a streaming call on its own connection."""
        line = self._connect(send)
        try:
            stream = Stream(line, send)
            first = stream.read(monotonic() + send.timeout)
        except BaseException as error:
            line.close()
            if isinstance(error, Late):
                raise RpcError(Code.DEADLINE_EXCEEDED, "no response in time") from None
            raise
        self._streams.add(stream)
        return stream, first

    def _connect(self, send: Send) -> Line:
        session, settings = self.session, self.session.settings
        timeout = min(send.timeout, settings.connect_time)
        return Line(send.endpoint.url, settings.credentials, session.limits, timeout)

    def _idle_line(self, url: URL) -> Line | None:
        """Return an idle connection that still works, if there is one."""
        idle = self._idle.get(url)
        while idle:
            try:
                line = idle.pop()
            except IndexError:  # another thread took it first
                break
            if line.is_fresh():
                return line
            line.close()
        return None

    def _begin_anew(self) -> None:
        """Start without connections in a fork, because the existing ones belong to the parent."""
        self._process = os.getpid()
        for idle in self._idle.values():
            for line in idle:
                line.abandon()
        self._idle = {}
        self._background = None
        # A thread of the parent may have held the old lock during the fork, and nothing in this
        # process would ever release it.
        self._starting = threading.Lock()

    @property
    def background(self) -> Background:
        """The thread that runs everything that is held or mirrored."""
        if self._process != os.getpid():
            self._begin_anew()
        with self._starting:
            if self._closed:
                raise RuntimeError("the client is closed")
            if self._background is None:
                from kvorum.client.blocking.background import Background

                self._background = Background(self.session)
            return self._background

    def close(self) -> None:
        """Release what is held, then stop the thread and close all connections."""
        self._closed = True
        if self._process != os.getpid():
            return
        with self._starting:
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
        idle = [line for lines in pools.copy().values() for line in lines]
        for line in idle:
            line.close()
        return bool(idle)

    def __del__(self) -> None:
        if self._process != os.getpid():
            return
        background, self._background = self._background, None  # the thread notices this and stops
        if self._close_idle() or background is not None:
            warnings.warn(forgotten(self.session), ResourceWarning, stacklevel=2, source=self)
