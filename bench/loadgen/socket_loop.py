"""Sockets for the sans-I/O connections, and the epoll loop that drives them."""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Callable, Iterable
from typing import Final

from bench.loadgen.http2_connection import Http2Connection, ProtocolError, StreamFailure
from bench.loadgen.tls_and_auth import PortWithCredentials, TlsSocket

READ_SIZE_BYTES: Final = 65_536
RESPONSE_TIMEOUT_SECONDS: Final = 30.0
"""A run fails if requests are pending and no response arrives for this long."""


class LoadError(Exception):
    """Raised when failed, missing or incorrect responses invalidate a run."""


class Http2SocketChannel:
    """A socket, its HTTP/2 connection state, and the start times of the requests in flight.

    ``start_times`` maps stream IDs to ``time.perf_counter()`` values.
    """

    __slots__ = ("awaiting_writable", "backlog", "connection", "fd", "sock", "start_times")

    def __init__(self, port: int) -> None:
        sock = socket.create_connection(("127.0.0.1", int(port)), timeout=10)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        context = port.context if isinstance(port, PortWithCredentials) else None
        self.sock = sock if context is None else TlsSocket(sock, context)
        self.sock.setblocking(False)
        self.fd = self.sock.fileno()
        self.connection = Http2Connection()
        self.start_times: dict[int, float] = {}
        self.backlog = b""
        self.awaiting_writable = False

    def close(self) -> None:
        self.sock.close()

    def receive(self) -> list[int]:
        """Read from the socket once, and return the streams that ended successfully. Raises
        LoadError if the server has closed the connection."""
        try:
            data = self.sock.recv(READ_SIZE_BYTES)
        except BlockingIOError:
            return []
        except OSError as error:
            raise LoadError(self._format_disconnect_error(str(error))) from error
        if not data:
            raise LoadError(self._format_disconnect_error("closed by the server"))
        try:
            return self.connection.feed(data)
        except ProtocolError as error:
            raise LoadError(f"the server violated the protocol: {error}") from error

    def flush(self) -> None:
        """Send as much pending output as the socket accepts."""
        out = self.connection.out
        if self.backlog:
            out.insert(0, self.backlog)
        data = b"".join(out) if len(out) != 1 else out[0]
        out.clear()
        try:
            sent = self.sock.send(data)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise LoadError(self._format_disconnect_error(str(error))) from error
        self.backlog = data[sent:] if sent < len(data) else b""

    def _format_disconnect_error(self, reason: str) -> str:
        goaway = f" ({self.connection.goaway})" if self.connection.goaway else ""
        waiting = max(len(self.start_times), len(self.connection.sinks))
        return f"connection lost with {waiting} requests open: {reason}{goaway}"


class EpollLoop:
    """Waits for I/O on many channels at once."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self.channels: dict[int, Http2SocketChannel] = {}

    def add(self, channels: Iterable[Http2SocketChannel]) -> None:
        for channel in channels:
            self.channels[channel.fd] = channel
            self._epoll.register(channel.fd, select.EPOLLIN)

    def remove(self, channel: Http2SocketChannel) -> None:
        """Unregister a channel without closing it."""
        if self.channels.pop(channel.fd, None) is not None:
            self._epoll.unregister(channel.fd)

    def close(self) -> None:
        """Close the loop and all its channels."""
        for channel in self.channels.values():
            channel.close()
        self.channels.clear()
        self._epoll.close()

    def wait_readable(self, seconds: float) -> bool:
        """Wait until a channel is ready or the timeout expires. This uses select() because, unlike
        epoll, it supports sub-millisecond timeouts."""
        return bool(select.select([self._epoll], [], [], max(0.0, seconds))[0])

    def poll(self, timeout: float) -> list[tuple[Http2SocketChannel, list[int]]]:
        """Wait up to ``timeout`` seconds, and read from the channels that are ready.

        Return a list of (channel, finished stream IDs) pairs. The caller must flush each of these
        channels.
        """
        ready = []
        channels = self.channels
        for fd, event in self._epoll.poll(timeout):
            channel = channels[fd]
            if event & ~select.EPOLLOUT:
                ready.append((channel, channel.receive()))
            if event & select.EPOLLOUT:
                channel.flush()
                self.update_write_interest(channel)
        return ready

    def update_write_interest(self, channel: Http2SocketChannel) -> None:
        """Subscribe to writability events if the channel has unsent data, and unsubscribe
        otherwise. Call this after flushing the channel."""
        has_backlog = bool(channel.backlog)
        if has_backlog != channel.awaiting_writable:
            channel.awaiting_writable = has_backlog
            mask = select.EPOLLIN | (select.EPOLLOUT if has_backlog else 0)
            self._epoll.modify(channel.fd, mask)

    def flush_channel(self, channel: Http2SocketChannel) -> None:
        """Flush a channel, and arrange to send any backlog when the socket becomes writable."""
        channel.flush()
        if channel.backlog or channel.awaiting_writable:
            self.update_write_interest(channel)


class ResponseWatchdog:
    """Raises LoadError if no response has arrived for `RESPONSE_TIMEOUT_SECONDS`."""

    __slots__ = ("_last_progress",)

    def __init__(self) -> None:
        self._last_progress = time.perf_counter()

    def reset(self) -> None:
        self._last_progress = time.perf_counter()

    def raise_if_expired(self, describe_state: Callable[[], str]) -> None:
        if time.perf_counter() - self._last_progress > RESPONSE_TIMEOUT_SECONDS:
            raise LoadError(f"no reply for {RESPONSE_TIMEOUT_SECONDS:.0f} s: {describe_state()}")


def format_failures(failures: list[StreamFailure]) -> str:
    """Return a one-line summary with the number of failures and the first error."""
    first = failures[0]
    return f"{len(failures)} requests failed; first error: code {first.code} {first.message!r}"
