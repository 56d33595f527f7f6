"""Calls from the JSON gateway instead of gRPC, for the same handlers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from kvorum.common.errors import Code, EtcdError, Report, status_for_exception
from kvorum.common.h2.server.call import MAX_ASKED, Call
from kvorum.common.h2.server.heads import RequestHead
from kvorum.common.h2.server.http import HttpRequest
from kvorum.common.types import ANONYMOUS, Certificate

PREFIX: Final = 5
"""gRPC's prefix of each message, in bytes. It is also counted here, because the metrics subtract it
for each message."""


class Outlet(Protocol):
    """Receives the response to a `LocalCall`: messages, and then a status."""

    def send(self, message: bytes) -> int:
        """Accept a message. Return how many bytes currently wait for the client."""

    def end(self, code: int, message: str) -> None: ...

    def break_off(self) -> None:
        """Close the client's connection, because `end` has failed."""


class Traffic:
    """Counts the bytes of the messages of all local calls. ``report`` receives unexpected
    exceptions."""

    def __init__(self, report: Report) -> None:
        self.received = 0
        self.sent = 0
        self.report = report


class LocalCall(Call):
    """Equivalent to a `Call` for handlers.

    The owner passes the request with `run` or `feed_messages`. It calls `reset` when the client has
    disconnected, and `relieved` when the client has read a part of the response. ``on_resumed`` is
    called when the handler accepts messages again after a pause.

    There is never a client certificate, even if the connection has one. etcd's gateway is a client
    of its own server, and the certificate of that connection was once mistaken for the user's
    (CVE-2018-16886).
    """

    def __init__(
        self, outlet: Outlet, head: RequestHead, traffic: Traffic, request: HttpRequest
    ) -> None:
        # Call.__init__ is not called, because there is no connection. All attributes used by the
        # methods of Call must be set here.
        assert head.method is not None
        assert request.account is not None
        self.backlog = 0
        self.peer_done = False
        self.awaits_message = False
        self._head = head
        self._done = False
        self._inbox = None
        self._paused = False
        self._request = None
        self.account = request.account
        self.cost = self.retained = self._reserved = self._settled = 0
        self._token = None
        self._is_pinned = self._waits_for_room = False
        self.method = head.method
        self.principal = ANONYMOUS
        self.slot = None
        self.on_message = None
        self.on_end = None
        self.on_cancel = None
        self.on_writable = None
        self._outlet: Outlet | None = outlet  # until the call ends
        self._traffic = traffic
        self._peer = request.peer
        self._messages: deque[bytes] = deque()
        self.answer = b""
        self.on_resumed: Callable[[], None] | None = None
        self.stop_timer: Callable[[], None] | None = None
        """Cancels the timer for the call's deadline, if it has one."""
        # The same attributes as in `ObservedCall`.
        self.asked = b""
        self.messages = self.received = self.sent = 0
        watch, sample, tally = self.method.watch, self.method.sample, head.tally
        self._tell_end = None if watch is None else watch(self)
        is_due = tally.started == tally.due
        self._tell_sample = sample(self, tally) if sample is not None and is_due else None
        tally.started += 1

    @property
    def peer(self) -> str:
        return self._peer

    @property
    def is_disconnected(self) -> bool:
        return False  # ``reset`` is called at once

    @property
    def certificate(self) -> Certificate | None:
        return None

    def leave(self) -> None:
        """Cancel the call, because the client has probably disconnected. Only handlers that support
        cancellation wait for a long time. The others will respond soon anyway."""
        if not self._done and self.on_cancel is not None:
            self._keep_request()
            self.fail(Code.CANCELLED, "context canceled")
            self._cancelled()

    # The request

    def run(self, message: bytes) -> None:
        """Run a unary method's handler with this request."""
        self._count(message)
        self._tell(self._run, message)

    def _run(self, message: bytes) -> None:
        self.reserve_for(message)
        self.method.handler(self, message)

    def open(self) -> None:
        """Let a streaming method's handler set its callbacks."""
        self._tell(self.method.handler, self)

    def feed_messages(self, messages: Sequence[bytes], *, end: bool) -> None:
        """Pass messages of a stream to the handler. ``end`` means that no more follow."""
        self._messages.extend(messages)
        self.peer_done = self.peer_done or end
        self._deliver()

    def _count(self, message: bytes) -> None:
        if not self.messages:
            self.asked = message[:MAX_ASKED]
        self.messages += 1
        self.received += len(message)
        self.method.received += 1
        self._traffic.received += PREFIX + len(message)

    def _deliver(self) -> None:
        while self._messages and not self._paused and not self._done:
            message = self._messages.popleft()
            self._count(message)
            if self.on_message is not None:
                self._tell(self.on_message, message)
        if self.peer_done and not self._messages and not self._paused and not self._done:
            tell, self.on_end = self.on_end, None
            if tell is not None:
                self._tell(tell)

    @property
    def paused(self) -> bool:
        """Whether the handler currently accepts no messages."""
        return self._paused

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            self._deliver()
            if self.on_resumed is not None and not self._paused:
                self.on_resumed()

    def _tell(self, callback: Callable[..., None], *args: Any) -> None:
        try:
            callback(*args)
        except EtcdError as error:
            self.fail(error.code, error.message)
        except Exception as error:
            self.broken(error)

    def broken(self, error: Exception) -> None:
        """End the call because of an internal error, and report it."""
        self._traffic.report(self.path, error)
        self.fail(*status_for_exception(error))

    # The response

    @property
    def takes_parts(self) -> bool:
        return False

    def reply(self, message: bytes) -> None:
        if self._done:
            return
        self.answer = message
        self.send(message)
        self.finish()

    def start(self) -> None:
        """Do nothing, because the headers are sent with the first message."""

    def send(self, message: bytes) -> None:
        if self._outlet is not None:
            self.method.sent += 1
            self.sent += len(message)
            self._traffic.sent += PREFIX + len(message)
            try:
                self.backlog = self._outlet.send(message)
            except Exception as error:  # the caller may have other clients to serve
                self.broken(error)
                self._cancelled()

    def relieved(self, backlog: int) -> None:
        """Called when the client has read a part of the response. ``backlog`` bytes of it are
        left."""
        self.backlog = backlog
        self.drained()

    def _end(self, code: int, message: str) -> None:
        outlet = self._outlet
        if outlet is None:
            return
        self._record_end(code)
        try:
            outlet.end(code, message)
        except Exception as error:
            self._traffic.report(self.path, error)
            outlet.break_off()

    def _record_end(self, code: int) -> None:
        super()._record_end(code)
        self.release(self.retained)
        if self.stop_timer is not None:  # otherwise, the call stays in memory until its deadline
            self.stop_timer()
        self._messages.clear()
        # All these refer to this call, and a cycle would keep its messages in memory.
        self._outlet = self.on_resumed = self.stop_timer = None
        tell_end, self._tell_end = self._tell_end, None
        tell_sample, self._tell_sample = self._tell_sample, None
        # Whatever fails there, the client still receives its response.
        if tell_end is not None:
            self._tell(tell_end)
        if tell_sample is not None:
            self._tell(tell_sample, self)
        self.answer = b""
