"""A TCP proxy that delays, truncates or drops responses."""

from __future__ import annotations

import random
import socket
import threading
from contextlib import suppress
from types import TracebackType
from typing import Final, Self

_CHUNK_BYTES: Final = 1 << 16


class FlakyProxy:
    """Forwards TCP connections to a local port. Settings apply immediately to all connections.

    The proxy delays each chunk of a response by ``delay`` seconds. With probability
    ``disconnect_rate``, it then sends only half of the chunk and closes the connection.
    """

    def __init__(self, target_port: int, seed: int) -> None:
        self.delay = self.disconnect_rate = 0.0
        self.is_down = False
        self._target_port = target_port
        self._rng = random.Random(seed)
        self._listener = socket.create_server(("127.0.0.1", 0))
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
        self.delay = self.disconnect_rate = 0.0
        self.is_down = False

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
                request_thread.start()
                self._forward_data(server, client, is_response=True)
                request_thread.join()

    def _forward_data(
        self, source: socket.socket, target: socket.socket, *, is_response: bool = False
    ) -> None:
        with suppress(OSError):
            while data := source.recv(_CHUNK_BYTES):
                if is_response:
                    self._closed.wait(self.delay)
                    if self.is_down or self._rng.random() < self.disconnect_rate:
                        target.sendall(data[: len(data) // 2])
                        break
                target.sendall(data)
        for sock in (source, target):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
