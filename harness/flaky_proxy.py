"""A TCP proxy that delays, truncates or drops requests and responses."""

from __future__ import annotations

import random
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Final, Self

_CHUNK_BYTES: Final = 1 << 16


class FlakyProxy:
    """Forwards TCP connections to a local port. Settings apply immediately to all connections.

    The proxy delays each chunk of a response by ``delay`` seconds. With probability
    ``disconnect_rate``, it then sends only half of the chunk and closes the connection. Each
    chunk of a request is delayed by ``request_delay``, and is sent even if the client has left.
    """

    def __init__(self, target_port: int, seed: int, host: str = "127.0.0.1") -> None:
        self.clear_faults()
        self.clients: set[socket.socket] = set()
        """The open connections."""
        self._silenced: set[socket.socket] = set()
        self._first_requests: dict[socket.socket, bytes] = {}
        self._target_port = target_port
        self._rng = random.Random(seed)
        self._listener = socket.create_server((host, 0))
        self.port: int = self._listener.getsockname()[1]
        self._closed = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept_connections, daemon=True).start()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._closed.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def clear_faults(self) -> None:
        self.delay = self.request_delay = self.disconnect_rate = 0.0
        self.is_down = False
        self.before_first_response: Callable[[], object] = lambda: None
        self.blocked: list[bytes] = []
        """Connections whose first request contains one of these carry no data."""

    def silence_connections(self) -> None:
        """Discard everything on the open connections from now on, like a firewall that has
        forgotten them. New connections work."""
        self._silenced = self.clients.copy()

    def close_connections(self) -> None:
        for client in self.clients.copy():
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def _accept_connections(self) -> None:
        with suppress(OSError):  # the listener was closed
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._proxy_connection, args=(client,), daemon=True).start()

    def _proxy_connection(self, client: socket.socket) -> None:
        with client, suppress(OSError):
            if self.is_down:
                return
            with socket.create_connection(("127.0.0.1", self._target_port)) as server:
                # Nagle's algorithm would delay small writes by up to 40 ms.
                for sock in (client, server):
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                request_thread = threading.Thread(
                    target=self._forward_data, args=(client, server), daemon=True
                )
                self.clients.add(client)
                request_thread.start()
                self._forward_data(server, client, is_response=True)
                request_thread.join()
                self.clients.remove(client)
                self._first_requests.pop(client, None)

    def _forward_data(
        self, source: socket.socket, target: socket.socket, *, is_response: bool = False
    ) -> None:
        client = target if is_response else source
        is_first = True
        with suppress(OSError):
            while data := source.recv(_CHUNK_BYTES):
                if is_first and is_response:
                    self.before_first_response()
                is_first = False
                if not is_response:
                    self._first_requests.setdefault(client, data)
                if any(text in self._first_requests.get(client, b"") for text in self.blocked):
                    break
                if delay := self.delay if is_response else self.request_delay:
                    self._closed.wait(delay)
                if client in self._silenced:
                    continue
                if is_response and (self.is_down or self._rng.random() < self.disconnect_rate):
                    target.sendall(data[: len(data) // 2])
                    break
                target.sendall(data)
        if is_response and client in self._silenced:
            return  # the client does not learn that the server has left
        for sock in (source, target):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
