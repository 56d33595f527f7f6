"""A connection to a server, which carries one call at a time."""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from kvorum.client.session import Late, Send
from kvorum.client.settings import CONNECT_TIME
from kvorum.common.errors import Code
from kvorum.common.h2.client.connection import (
    NO_RESPONSE,
    ClientCall,
    ClientConnection,
    RequestBlocks,
    diagnosis,
    unreachable,
)
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.core.status import RpcError
from kvorum.common.net.keepalive import keep_alive
from kvorum.common.net.urls import HEAD_START, NO_UNIX_SOCKETS, URL, to_look_up

if TYPE_CHECKING:
    from kvorum.common.net.credentials import Credentials

_SIGN_OF_LIFE: Final = 1.0
"""Seconds between checks whether the server of a streaming call still responds."""
_DELAYS_SIGNALS: Final = os.name == "nt"
"""Whether Ctrl-C only takes effect once a wait for a socket has ended."""
_SIGNAL_CHECK: Final = 0.25
"""Seconds per wait on such systems, at most."""
_CHUNK: Final = 64 * 1024
"""Bytes per read. With more, the C library would request new memory pages for each read."""
_LONGEST: Final = 2_000_000.0
"""Seconds per wait, at most. The system counts milliseconds in 32 bits, and cuts off longer
waits."""
_INEXACT: Final = 0.01
"""How far a wait may deviate from the requested time. Setting a new timeout costs a system call."""
_TIMER_ERROR: Final = 0.05
"""Seconds by which a socket's timeout may end early, because clocks are coarse."""


class Broken(Exception):
    """Raised when the connection has ended."""


class Line:
    """A connection to a server. Raises RpcError if it cannot be established within ``timeout``
    seconds."""

    def __init__(
        self, url: URL, credentials: Credentials | None, limits: Limits, timeout: float
    ) -> None:
        self._blocks = RequestBlocks(url)
        until = monotonic() + timeout
        try:
            self._socket = _connect(url, credentials if url.is_tls else None, until)
        except OSError as error:
            raise _unreachable(url, str(_meant(error, until)) or "timed out") from None
        self._core = ClientConnection(limits, _nothing, monotonic(), self)
        self._patience = 0.0
        """The socket's timeout, in seconds."""
        self._readable = _readiness(self._socket)
        self.is_free = False
        """Whether the connection can be used for another call."""
        try:
            self._flush()
            while not self._core.settled:
                self._receive(until)
        except BaseException as error:
            self.close()
            if isinstance(error, Late):
                raise _unreachable(url, NO_RESPONSE) from None
            if isinstance(error, Broken):
                raise _unreachable(url, diagnosis(url, self._core.fault, str(error))) from None
            raise

    def is_fresh(self) -> bool:
        """Process what has arrived while the connection was idle. Return False if the server has
        closed it."""
        try:
            while self._readable(0):
                self._receive(monotonic() + CONNECT_TIME)
        except (Late, Broken):
            return False
        return self._core.usable

    def call(self, send: Send) -> bytes:
        """Make a call and return its response, or the last one if several are expected."""
        messages: list[bytes] = []
        ending: list[tuple[int, str]] = []
        until = monotonic() + send.timeout
        # Not free until the call has ended: after an interrupt, the server may still send anything.
        self.is_free = False
        rpc = self._core.start(
            self._blocks.get(send.path, send.metadata, send.timeout),
            messages.append,
            lambda code, message: ending.append((code, message)),
        )
        try:
            if send.answers == 1:
                rpc.send_only(send.message)
            else:
                rpc.send(send.message)
            self._flush()
            while not ending and (send.answers == 1 or len(messages) < send.answers):
                self._receive(until)
        except Late:
            raise RpcError(Code.DEADLINE_EXCEEDED, NO_RESPONSE) from None
        except Broken as error:
            self._core.lost()
            if not ending:  # the call had not started, or the connection did not know of it
                raise RpcError(Code.UNAVAILABLE, str(error)) from None
        if not ending:
            # All responses have arrived. Cancelling the call now is not a failure, although
            # `cancel` records it as one.
            rpc.cancel()
            self._flush()
            ending[:] = [(0, "")]
        self.is_free = self._core.usable
        code, text = ending[0]
        if code or not messages:
            raise RpcError(code or Code.INTERNAL, text, unprocessed=rpc.unprocessed)
        return messages[-1]

    def start(
        self, send: Send, on_message: Callable[[bytes], None], on_done: Callable[..., None]
    ) -> ClientCall:
        """Start a call without a time limit."""
        block = self._blocks.get(send.path, send.metadata, None)
        return self._core.start(block, on_message, on_done)

    def send(self, rpc: ClientCall, message: bytes) -> None:
        rpc.send(message)
        self._flush()

    def wait(self, until: float | None) -> None:
        """Process what arrives next, and check in the meantime that the server still responds.
        Raises Late and Broken."""
        while True:
            now = monotonic()
            if until is not None and now >= until:
                raise Late
            self._core.tick(now)
            self._flush()
            if self._core.closed:
                raise Broken(str(self._core.fault or "the connection has ended"))
            look = now + _SIGN_OF_LIFE
            try:
                self._receive(look if until is None else min(until, look))
                return
            except Late:
                continue

    def interrupt(self) -> None:
        """End the connection from another thread, along with any call that is waiting for it."""
        # Closing the socket would not wake a thread that reads from it. The ``shutdown`` method of
        # TLS sockets would first drop the encryption, which that thread still uses.
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def _flush(self) -> None:
        while data := self._core.take():
            began = monotonic()
            try:
                self._socket.sendall(data)
            except OSError as error:
                raise _meant(error, began + self._patience) from None

    def _receive(self, until: float) -> None:
        """Process what has arrived, or wait for it. Raises Late, and Broken when the connection has
        ended."""
        if _DELAYS_SIGNALS:
            while until - monotonic() > _SIGNAL_CHECK and not self._readable(_SIGNAL_CHECK):
                pass
        began = monotonic()
        left = min(until - began, _LONGEST)
        if left <= 0:
            raise Late
        if abs(left - self._patience) > left * _INEXACT:
            self._socket.settimeout(left)
            self._patience = left
        try:
            data = self._socket.recv(_CHUNK)
        except OSError as error:
            raise _meant(error, began + self._patience) from None
        if not data:
            raise Broken("the server closed the connection")
        self._core.receive(data, monotonic())
        self._flush()  # pings and settings need a reply
        if self._core.closed:
            raise Broken(str(self._core.fault or "the connection has ended"))

    def close(self) -> None:
        self._socket.close()

    def abandon(self) -> None:
        """Close this process's copy of a connection that belongs to another process."""
        socket.close(self._socket.detach())

    # Notifications from the protocol to the connection's owner. This one checks the state when it
    # needs to.

    def settled(self) -> None: ...

    def vacant(self) -> None: ...

    def changed(self) -> None: ...

    def lost(self, core: Any) -> None: ...


def _readiness(sock: socket.socket) -> Callable[[float], object]:
    """Return a function that returns a true value if the socket has data to read or was closed.
    Its argument is a timeout: in seconds on Windows, and in milliseconds elsewhere."""
    if not hasattr(select, "poll"):  # Windows, whose ``select`` accepts any socket
        return lambda timeout: select.select([sock], [], [], timeout)[0]
    # Elsewhere, ``select`` fails in programs with more than 1,024 open files.
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    return poller.poll


def _meant(error: OSError, deadline: float) -> Late | Broken:
    """Return what a socket's error means. ``deadline`` is when the socket's timeout ends, on the
    monotonic clock.

    Programs often limit their time with a signal handler that raises TimeoutError. If this error
    comes neither from the system nor at the deadline, it is theirs, and is raised unchanged.
    """
    is_early = monotonic() < deadline - _TIMER_ERROR
    if isinstance(error, TimeoutError) and error.errno is None and is_early:
        raise error
    return Late() if isinstance(error, TimeoutError) else Broken(str(error))


def _nothing() -> None:
    """Do nothing: outgoing data is sent after each step."""


def _unreachable(url: URL, why: str) -> RpcError:
    return RpcError(Code.UNAVAILABLE, unreachable(url, why), unprocessed=True)


def _left(until: float) -> float:
    # With a timeout of 0, a socket does not wait at all, and connecting would fail immediately.
    return max(until - monotonic(), 0.001)


def _dial(url: URL, until: float) -> socket.socket:
    """Connect to one of a host's addresses. If none responds, raise the first one's OSError.

    Each address first gets a short attempt, because Windows takes two seconds to report a closed
    port, such as that of ``localhost`` over IPv6. Those that were too slow share the time left.
    """
    found = socket.getaddrinfo(to_look_up(url.host), url.port, 0, socket.SOCK_STREAM)
    failures: dict[int, OSError] = {}
    waiting = list(range(len(found)))
    for limit in (HEAD_START, _LONGEST) if len(found) > 1 else (_LONGEST,):
        for done, number in enumerate(waiting):
            family, _, _, _, address = found[number]
            began = monotonic()
            timeout = min(limit, _left(until) / (len(waiting) - done))
            try:
                return _connected(family, address, timeout)
            except OSError as error:
                _meant(error, began + timeout)  # raises the errors of signal handlers
                failures[number] = error
        waiting = [number for number in waiting if isinstance(failures[number], TimeoutError)]
    first = failures.get(0) or OSError("the host name has no address")
    # Its share of the time may have ended before ``until``.
    raise OSError("timed out") if isinstance(first, TimeoutError) else first


def _connected(family: int, address: Any, timeout: float) -> socket.socket:
    opened = socket.socket(family, socket.SOCK_STREAM)
    try:
        opened.settimeout(timeout)
        opened.connect(address)
    except BaseException:
        opened.close()
        raise
    return opened


def _connect(url: URL, credentials: Credentials | None, until: float) -> socket.socket:
    if url.is_unix:
        if not hasattr(socket, "AF_UNIX"):
            raise OSError(NO_UNIX_SOCKETS)
        opened = socket.socket(socket.AF_UNIX)
    else:
        opened = _dial(url, until)
    try:
        opened.settimeout(_left(until))
        if url.is_unix:
            opened.connect(url.socket_path)
        else:
            # Otherwise, a small request may wait until the server has acknowledged the previous
            # one.
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            keep_alive(opened)
        if credentials is None:
            return opened
        context = credentials.context
        # Without this, etcd would treat the connection as HTTP/1.1.
        context.set_alpn_protocols(["h2"])
        name = credentials.rules.server_name or url.host or "localhost"
        return context.wrap_socket(opened, server_hostname=name)
    except BaseException:
        opened.close()
        raise
