"""A way to a server on which answers are slow, or cut off, or do not come at all."""

from __future__ import annotations

import random
import socket
import threading
from contextlib import suppress
from types import TracebackType
from typing import Final, Self

_PIECE: Final = 1 << 16


class RoughWay:
    """Passes TCP connections on to a port of this machine. What is set holds at once, for all.

    ``delay`` is in seconds, for each piece of an answer. ``cut`` is the chance that a connection is
    cut there.
    """

    def __init__(self, target: int, seed: int) -> None:
        self.delay = self.cut = 0.0
        self.is_down = False
        self._target = target
        self._chance = random.Random(seed)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._ended = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        at: TracebackType | None,
    ) -> None:
        self._ended.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def smooth(self) -> None:
        self.delay = self.cut = 0.0
        self.is_down = False

    def _accept(self) -> None:
        with suppress(OSError):  # the listener was closed
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._pass_on, args=(client,), daemon=True).start()

    def _pass_on(self, client: socket.socket) -> None:
        with client, suppress(OSError):
            if self.is_down:
                return
            with socket.create_connection(("127.0.0.1", self._target)) as server:
                for one in (client, server):  # or small pieces are delayed by up to 40 ms
                    one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                there = threading.Thread(target=self._pump, args=(client, server), daemon=True)
                there.start()
                self._pump(server, client, is_answer=True)
                there.join()

    def _pump(
        self, source: socket.socket, target: socket.socket, *, is_answer: bool = False
    ) -> None:
        with suppress(OSError):
            while data := source.recv(_PIECE):
                if is_answer:
                    self._ended.wait(self.delay)
                    if self.is_down or self._chance.random() < self.cut:
                        target.sendall(data[: len(data) // 2])
                        break
                target.sendall(data)
        for one in (source, target):
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
