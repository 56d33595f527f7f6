"""A connection to a server, which carries one call at a time."""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.status_codes import Code
from kvorum._wire.http2.client.connection import (
    NO_RESPONSE_MESSAGE,
    ClientCall,
    ClientConnection,
    RequestHeaderCache,
    explain_handshake_failure,
    format_connect_error,
)
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.net.keepalive import enable_tcp_keepalive
from kvorum._wire.net.lookup import describe_timeout, resolve_host
from kvorum._wire.net.unix_sockets import shorten_socket_path
from kvorum._wire.net.urls import (
    HAPPY_EYEBALLS_DELAY_SECONDS,
    NO_UNIX_SOCKETS_MESSAGE,
    URL,
)
from kvorum.client.plan import DeadlineExceeded, OverlappedWork, PipelinedCall, RpcAttemptStep
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS

if TYPE_CHECKING:
    from kvorum._wire.net.tls_credentials import TlsCredentials

_KEEPALIVE_CHECK_SECONDS: Final = 1.0
"""Seconds between checks whether the server of a streaming call still responds."""
_DELAYS_SIGNALS: Final = os.name == "nt"
"""Whether Ctrl-C only takes effect once a wait for a socket has ended."""
_SIGNAL_CHECK_SECONDS: Final = 0.25
"""The maximum duration of a single wait on such systems."""
_RECV_BYTES: Final = 64 * 1024
"""Bytes per read. With more, the C library would request new memory pages for each read."""
_MAX_WAIT_SECONDS: Final = 2_000_000.0
"""The maximum duration of a single wait. The system counts milliseconds in 32 bits, and truncates
longer waits."""
_TIMEOUT_TOLERANCE_RATIO: Final = 0.01
"""How far a wait may deviate from the requested time. Setting a new timeout costs a system call."""
_TIMER_SLACK_SECONDS: Final = 0.05
"""Seconds by which a socket's timeout may end early, because clocks are coarse."""


class ConnectionClosedError(Exception):
    """Raised when the connection has ended."""


class Connection:
    """A connection to a server. Raises RpcError if it cannot be established within ``timeout``
    seconds."""

    def __init__(
        self, url: URL, credentials: TlsCredentials | None, limits: Limits, timeout: float
    ) -> None:
        self._header_blocks = RequestHeaderCache(url)
        deadline = monotonic() + timeout
        try:
            self._socket = _open_socket(url, credentials if url.is_tls else None, deadline)
        except OSError as error:
            raise _make_unreachable_error(
                url, str(_translate_socket_error(error, deadline)) or describe_timeout(url.host)
            ) from None
        self.confirmed_at = self._probed_at = monotonic()
        """When the connection was opened, or sent the last `probe` that was answered."""
        self._core = ClientConnection(limits, _noop, self.confirmed_at, self)
        self._socket_timeout = 0.0
        """The socket's timeout, in seconds."""
        self._poll_readable = _make_read_poller(self._socket)
        self.is_reusable = False
        """Whether the connection can be used for another call."""
        try:
            self._flush()
            while not self._core.settings_received:
                self._receive(deadline)
        except BaseException as error:
            self.close()
            if isinstance(error, DeadlineExceeded):
                raise _make_unreachable_error(url, NO_RESPONSE_MESSAGE) from None
            if isinstance(error, ConnectionClosedError):
                raise _make_unreachable_error(
                    url, explain_handshake_failure(url, self._core.protocol_error, str(error))
                ) from None
            raise

    def is_alive(self) -> bool:
        """Process what has arrived while the connection was idle. Return False if the server has
        closed it."""
        try:
            while self._poll_readable(0):
                self._receive(monotonic() + CONNECT_TIMEOUT_SECONDS)
                self.confirmed_at = self._probed_at
        except (DeadlineExceeded, ConnectionClosedError):
            return False
        return self._core.usable

    def probe(self) -> bool:
        """Ask the server for a sign of life, which `is_alive` receives. Return False if the last
        probe is still unanswered."""
        if self._probed_at != self.confirmed_at:
            return False
        self._probed_at = monotonic()
        self._core.send_probe()
        with suppress(DeadlineExceeded, ConnectionClosedError):
            self._flush()
        return True

    def call(self, step: RpcAttemptStep) -> bytes:
        """Make a call and return its response, or the last one if several are expected."""
        messages: list[bytes] = []
        status: list[tuple[int, str]] = []
        deadline = monotonic() + step.timeout
        # Not free until the call has ended: after an interrupt, the server may still send anything.
        self.is_reusable = False
        companion = step.companion
        if isinstance(companion, PipelinedCall):
            self._start_pipelined(companion, step)
        rpc = self._core.start_call(
            self._header_blocks.get(step.path, step.metadata, step.timeout),
            messages.append,
            lambda code, message: status.append((code, message)),
        )
        try:
            if step.response_count == 1:
                rpc.send_and_half_close(step.message)
            else:
                rpc.send(step.message)
            if len(step.message) > _RECV_BYTES:  # it may not fit into the socket's buffer
                self._set_timeout(step.timeout)
            self._flush()
            if isinstance(companion, OverlappedWork):
                while rpc.backlog and not status:
                    self._receive(deadline)
                companion.run()
            while not status and (step.response_count == 1 or len(messages) < step.response_count):
                self._receive(deadline)
            while companion is not None and self._core.streams:
                self._receive(deadline)
        except DeadlineExceeded:
            raise RpcError(Code.DEADLINE_EXCEEDED, NO_RESPONSE_MESSAGE) from None
        except ConnectionClosedError as error:
            self._core.on_connection_lost()
            if not status:  # the call had not started, or the connection did not know of it
                raise RpcError(Code.UNAVAILABLE, str(error)) from None
        if not status:
            # All responses have arrived. Cancelling the call now is not a failure, although
            # `cancel` records it as one.
            rpc.cancel()
            with suppress(DeadlineExceeded, ConnectionClosedError):
                self._flush()
            status[:] = [(0, "")]
        self.is_reusable = self._core.usable
        code, text = status[0]
        if code or not messages:
            raise RpcError(code or Code.INTERNAL, text, unprocessed=rpc.unprocessed)
        return messages[: step.response_count][-1]  # a stream may have sent more by now

    def _start_pipelined(self, call: PipelinedCall, step: RpcAttemptStep) -> None:
        if call.response is None and self._core.peer_max_streams > 1:
            block = self._header_blocks.get(call.path, step.metadata, step.timeout)
            on_message = partial(setattr, call, "response")
            self._core.start_call(block, on_message, _noop).send_and_half_close(call.message)

    def start_call(
        self,
        step: RpcAttemptStep,
        on_message: Callable[[bytes], None],
        on_done: Callable[..., None],
    ) -> ClientCall:
        """Start a call without a time limit."""
        block = self._header_blocks.get(step.path, step.metadata, None)
        return self._core.start_call(block, on_message, on_done)

    def send(self, rpc: ClientCall, message: bytes) -> None:
        rpc.send(message)
        self._flush()

    def wait_for_data(self, deadline: float | None) -> None:
        """Process what arrives next, and check in the meantime that the server still responds.
        Raises DeadlineExceeded and ConnectionClosedError."""
        while True:
            now = monotonic()
            if deadline is not None and now >= deadline:
                raise DeadlineExceeded
            self._core.check_timeouts(now)
            self._flush()
            if self._core.closed:
                raise ConnectionClosedError(
                    str(self._core.protocol_error or "the connection has ended")
                )
            next_check = now + _KEEPALIVE_CHECK_SECONDS
            try:
                self._receive(next_check if deadline is None else min(deadline, next_check))
                return
            except DeadlineExceeded:
                continue

    def interrupt(self) -> None:
        """End the connection from another thread, along with any call that is waiting for it."""
        # Closing the socket would not wake a thread that reads from it. The ``shutdown`` method of
        # TLS sockets would first drop the encryption, which that thread still uses.
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def _set_timeout(self, seconds: float) -> None:
        self._socket_timeout = min(seconds, _MAX_WAIT_SECONDS)
        self._socket.settimeout(self._socket_timeout)

    def _flush(self) -> None:
        while data := self._core.take_output():
            started_at = monotonic()
            try:
                self._socket.sendall(data)
            except OSError as error:
                raise _translate_socket_error(error, started_at + self._socket_timeout) from None

    def _receive(self, deadline: float) -> None:
        """Process what has arrived, or wait for it. Raises DeadlineExceeded, and
        ConnectionClosedError when the connection has ended."""
        if _DELAYS_SIGNALS:
            while deadline - monotonic() > _SIGNAL_CHECK_SECONDS and not self._poll_readable(
                _SIGNAL_CHECK_SECONDS
            ):
                pass
        started_at = monotonic()
        remaining = deadline - started_at
        if remaining <= 0:
            raise DeadlineExceeded
        if abs(remaining - self._socket_timeout) > remaining * _TIMEOUT_TOLERANCE_RATIO:
            self._set_timeout(remaining)
        try:
            data = self._socket.recv(_RECV_BYTES)
        except OSError as error:
            raise _translate_socket_error(error, started_at + self._socket_timeout) from None
        if not data:
            raise ConnectionClosedError("the server closed the connection")
        self._core.receive(data, monotonic())
        self._flush()  # pings and settings need a reply
        if self._core.closed:
            raise ConnectionClosedError(
                str(self._core.protocol_error or "the connection has ended")
            )

    def close(self) -> None:
        with suppress(OSError):
            self._socket.close()

    def close_after_fork(self) -> None:
        """Close this process's copy of a connection that belongs to another process."""
        socket.close(self._socket.detach())

    # Callbacks from the protocol to the connection's owner. They are unused, because this class
    # checks the state when it needs to.

    def on_ready(self) -> None: ...

    def on_stream_available(self) -> None: ...

    def on_state_change(self) -> None: ...

    def on_connection_lost(self, conn: Any) -> None: ...


def _make_read_poller(sock: socket.socket) -> Callable[[float], object]:
    """Return a function that returns a true value if the socket has data to read or was closed.
    Its argument is a timeout: in seconds on Windows, and in milliseconds elsewhere."""
    if not hasattr(select, "poll"):  # Windows, whose ``select`` accepts any socket
        return lambda timeout: select.select([sock], [], [], timeout)[0]
    # Elsewhere, ``select`` fails in applications with more than 1,024 open files.
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    return poller.poll


def _translate_socket_error(
    error: OSError, deadline: float
) -> DeadlineExceeded | ConnectionClosedError:
    """Return the exception for a socket error. ``deadline`` is when the socket's timeout ends, on
    the monotonic clock.

    Applications often limit their time with a signal handler that raises TimeoutError. If this
    error comes neither from the system nor at the deadline, it is theirs, and is raised unchanged.
    """
    is_early = monotonic() < deadline - _TIMER_SLACK_SECONDS
    if isinstance(error, TimeoutError) and error.errno is None and is_early:
        raise error
    return (
        DeadlineExceeded() if isinstance(error, TimeoutError) else ConnectionClosedError(str(error))
    )


def _noop(*_: object) -> None:
    """Do nothing: this class sends and checks the state after each step."""


def _make_unreachable_error(url: URL, reason: str) -> RpcError:
    return RpcError(Code.UNAVAILABLE, format_connect_error(url, reason), unprocessed=True)


def _seconds_until(deadline: float) -> float:
    # With a timeout of 0, a socket does not wait at all, and connecting would fail immediately.
    return max(deadline - monotonic(), 0.001)


def _dial_host(url: URL, deadline: float) -> socket.socket:
    """Connect to one of a host's addresses. If none responds, raise the first one's OSError.

    Each address first gets a short attempt, because Windows takes two seconds to report a closed
    port, such as that of ``localhost`` over IPv6. Those that were too slow share the time left.
    """
    addresses = resolve_host(url.host, url.port, _seconds_until(deadline))
    failures: dict[int, OSError] = {}
    pending = list(range(len(addresses)))
    for limit in (
        (HAPPY_EYEBALLS_DELAY_SECONDS, _MAX_WAIT_SECONDS)
        if len(addresses) > 1
        else (_MAX_WAIT_SECONDS,)
    ):
        for tried, index in enumerate(pending):
            family, address = addresses[index]
            started_at = monotonic()
            timeout = min(limit, _seconds_until(deadline) / (len(pending) - tried))
            try:
                return _connect_address(family, address, timeout)
            except OSError as error:
                _translate_socket_error(
                    error, started_at + timeout
                )  # raises the errors of signal handlers
                failures[index] = error
        pending = [index for index in pending if isinstance(failures[index], TimeoutError)]
    first_error = failures.get(0) or OSError("the host name has no address")
    # Its share of the time may have ended before ``deadline``.
    raise OSError("timed out") if isinstance(first_error, TimeoutError) else first_error


def _connect_address(family: int, address: Any, timeout: float) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout)
        sock.connect(address)
    except BaseException:
        sock.close()
        raise
    return sock


def _open_socket(url: URL, credentials: TlsCredentials | None, deadline: float) -> socket.socket:
    if url.is_unix:
        if not hasattr(socket, "AF_UNIX"):
            raise OSError(NO_UNIX_SOCKETS_MESSAGE)
        sock = socket.socket(socket.AF_UNIX)
    else:
        sock = _dial_host(url, deadline)
    try:
        sock.settimeout(_seconds_until(deadline))
        if url.is_unix:
            with shorten_socket_path(url.socket_path) as path:
                sock.connect(path)
        else:
            # Otherwise, a small request may wait until the server has acknowledged the previous
            # one.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_tcp_keepalive(sock)
        if credentials is None:
            return sock
        context = credentials.prepare_http2_context()
        name = credentials.config.server_name or url.host or "localhost"
        return context.wrap_socket(sock, server_hostname=name)
    except BaseException:
        sock.close()
        raise
