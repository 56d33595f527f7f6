"""Calls from the JSON gateway instead of gRPC, for the same handlers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from kvorum._common.errors import Code, ErrorReporter, EtcdError, status_for_exception
from kvorum._common.types import ANONYMOUS, Certificate
from kvorum._wire.http2.server.call import MAX_REQUEST_PREFIX_BYTES, ServerCall
from kvorum._wire.http2.server.call_memory import CallMemory
from kvorum._wire.http2.server.http_messages import HttpRequest
from kvorum._wire.http2.server.request_headers import RequestHeaders

MESSAGE_PREFIX_BYTES: Final = 5
"""gRPC's prefix of each message, in bytes. It is also counted here, because the metrics subtract it
for each message."""


class InProcessResponseSink(Protocol):
    """Receives the response to a `InProcessCall`: messages, and then a status."""

    def send(self, message: bytes) -> int:
        """Accept a message. Return how many bytes currently wait for the client."""

    def end(self, code: int, message: str) -> None: ...

    def abort(self) -> None:
        """Close the client's connection, because `end` has failed."""


class InProcessTrafficCounter:
    """Counts the bytes of the messages of all in-process calls. ``report`` receives unexpected
    exceptions."""

    def __init__(self, report: ErrorReporter) -> None:
        self.received = 0
        self.sent = 0
        self.report = report


class InProcessCall(ServerCall):
    """A call without a connection, which handlers can use like any `ServerCall`.

    The owner passes the request with `run_unary` or `feed_messages`. It calls `on_reset` when the
    client has disconnected, and `on_backlog_reduced` when the client has read a part of the
    response. ``on_resumed`` is called when the handler accepts messages again after a pause.

    There is never a client certificate, even if the HTTP connection has one. etcd's gateway is a
    client of its own server, and the certificate of that connection was once mistaken for the
    user's (CVE-2018-16886).
    """

    def __init__(
        self,
        sink: InProcessResponseSink,
        headers: RequestHeaders,
        traffic: InProcessTrafficCounter,
        request: HttpRequest,
    ) -> None:
        # `ServerCall.__init__` is not called, because there is no connection. All attributes that
        # the inherited methods use must be set here.
        assert headers.method is not None
        assert request.account is not None
        self.backlog = 0
        self.peer_done = False
        self.awaits_message = False
        self._headers = headers
        self._done = False
        self._decoder = None
        self._paused = False
        self._request = None
        self.account = request.account
        self.memory = CallMemory(request.account)
        self._waits_for_memory = False
        self.method = headers.method
        self.principal = ANONYMOUS
        self.slot = None
        self.on_message = None
        self.on_end = None
        self.on_cancel = None
        self.on_writable = None
        self._sink: InProcessResponseSink | None = sink  # until the call ends
        self._traffic = traffic
        self._peer = request.peer
        self._messages: deque[bytes] = deque()
        self.response = b""
        self.on_resumed: Callable[[], None] | None = None
        self.stop_timer: Callable[[], None] | None = None
        """Cancels the timer for the call's deadline, if it has one."""
        # The same attributes as in `InstrumentedServerCall`.
        self.request_prefix = b""
        self.messages = self.received = self.sent = 0
        observer, sampler, counter = self.method.observer, self.method.sampler, headers.counter
        self._end_callback = None if observer is None else observer(self)
        is_due = counter.started == counter.next_sample
        self._sample_callback = sampler(self, counter) if sampler is not None and is_due else None
        counter.started += 1

    @property
    def peer(self) -> str:
        return self._peer

    @property
    def is_disconnected(self) -> bool:
        return False  # ``on_reset`` is called immediately

    @property
    def certificate(self) -> Certificate | None:
        return None

    def expire(self) -> None:
        """End the call with the same status as etcd's gateway. No gRPC client receives it."""
        self._cancel(Code.DEADLINE_EXCEEDED, "context deadline exceeded")

    def cancel_on_disconnect(self) -> None:
        """Cancel the call, because the client has probably disconnected. Only handlers that support
        cancellation wait for a long time. The others will respond soon anyway."""
        if self.on_cancel is not None:
            self._cancel(Code.CANCELLED, "context canceled")

    # The request

    def run_unary(self, message: bytes) -> None:
        """Run a unary method's handler with this request."""
        self._count_received(message)
        self._run_callback(self._call_unary_handler, message)

    def _call_unary_handler(self, message: bytes) -> None:
        self.memory.start(len(message), None)
        self.method.handler(self, message)

    def open_stream(self) -> None:
        """Let a streaming method's handler set its callbacks."""
        self._run_callback(self.method.handler, self)

    def feed_messages(self, messages: Sequence[bytes], *, end: bool) -> None:
        """Pass messages of a stream to the handler. ``end`` means that no more follow."""
        self._messages.extend(messages)
        self.peer_done = self.peer_done or end
        self._deliver_queued_messages()

    def _count_received(self, message: bytes) -> None:
        if not self.messages:
            self.request_prefix = message[:MAX_REQUEST_PREFIX_BYTES]
        self.messages += 1
        self.received += len(message)
        self.method.received += 1
        self._traffic.received += MESSAGE_PREFIX_BYTES + len(message)

    def _deliver_queued_messages(self) -> None:
        while self._messages and not self._paused and not self._done:
            message = self._messages.popleft()
            self._count_received(message)
            if self.on_message is not None:
                self._run_callback(self.on_message, message)
        if self.peer_done and not self._messages and not self._paused and not self._done:
            on_end, self.on_end = self.on_end, None
            if on_end is not None:
                self._run_callback(on_end)

    @property
    def paused(self) -> bool:
        """Whether the handler currently accepts no messages."""
        return self._paused

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            self._deliver_queued_messages()
            if self.on_resumed is not None and not self._paused:
                self.on_resumed()

    def _run_callback(self, callback: Callable[..., None], *args: Any) -> None:
        try:
            callback(*args)
        except EtcdError as error:
            self.fail(error.code, error.message)
        except Exception as error:
            self.fail_with_internal_error(error)

    def fail_with_internal_error(self, error: Exception) -> None:
        """End the call because of an internal error, and report it."""
        self._traffic.report(self.path, error)
        self.fail(*status_for_exception(error))

    # The response

    @property
    def supports_partial_messages(self) -> bool:
        return False

    def reply(self, message: bytes) -> None:
        if self._done:
            return
        self.response = message
        self.send(message)
        self.finish()

    def send_headers(self) -> None:
        """Do nothing, because the headers are sent with the first message."""

    def send(self, message: bytes) -> None:
        if self._sink is not None:
            self.method.sent += 1
            self.sent += len(message)
            self._traffic.sent += MESSAGE_PREFIX_BYTES + len(message)
            try:
                self.backlog = self._sink.send(message)
            except Exception as error:  # the caller may have other clients to serve
                self.fail_with_internal_error(error)
                self._notify_canceled()

    def on_backlog_reduced(self, backlog: int) -> None:
        """Called when the client has read a part of the response. ``backlog`` bytes of it are
        left."""
        self.backlog = backlog
        self.on_drained()

    def _end(self, code: int, message: str) -> None:
        sink = self._sink
        if sink is None:
            return
        self._record_end(code)
        try:
            sink.end(code, message)
        except Exception as error:
            self._traffic.report(self.path, error)
            sink.abort()

    def _record_end(self, code: int) -> None:
        super()._record_end(code)
        if self.stop_timer is not None:  # otherwise, the call stays in memory until its deadline
            self.stop_timer()
        self._messages.clear()
        # All these refer to this call, and a cycle would keep its messages in memory.
        self._sink = self.on_resumed = self.stop_timer = None
        end_callback, self._end_callback = self._end_callback, None
        sample_callback, self._sample_callback = self._sample_callback, None
        # Even if a callback fails, the client still receives its response.
        if end_callback is not None:
            self._run_callback(end_callback)
        if sample_callback is not None:
            self._run_callback(sample_callback, self)
        self.response = b""
