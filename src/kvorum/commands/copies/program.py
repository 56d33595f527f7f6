"""The connections to the programs that use this member. `kvorum.embed.joined` is their other end.

The program that started this process is connected to standard input. Others, such as the further
workers of a web server, connect to a Unix socket in the data directory. Each sends its `JoinOrders`
first, so that the secret is in neither the command line nor the environment. Any further line means
that it leaves. This process sends reports. Each message is one line of JSON.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from select import POLLOUT, poll
from typing import Final, NoReturn

from kvorum.commands.up.errors import Trouble
from kvorum.embed.orders import STOP_SECONDS, JoinOrders, pid_namespace, read_lines, socket_path

_LOOK_SECONDS: Final = 0.05
"""The interval between two checks of whether a handover has finished."""
_QUIET_SECONDS: Final = 3.0
"""Waits that are shorter than this are normal, and are not reported."""
_STATE: Final = ("process", "cluster", "access", "reason", "waiting", "ready")
"""The kinds of reports that a program receives when it connects, in order."""


class Programs:
    """The programs that have called `kvorum.embed.join` for this directory. This process stops when
    the last of them has left or exited."""

    def __init__(self) -> None:
        first = socket.socket(fileno=os.dup(0))
        first.setblocking(True)  # gevent creates non-blocking sockets
        with open(os.devnull, "rb") as nothing:  # the member's children must not keep it open
            os.dup2(nothing.fileno(), 0)
        lines = read_lines(first)
        orders = _parse(next(lines, b""))
        if orders is None:
            sys.exit()
        self.orders = orders
        """Those of the program that started last, so that a reload can change them."""
        self.is_needed: Callable[[], bool] = lambda: False
        """Whether the cluster is about to change, and needs this member until then."""
        self._left = threading.Event()
        self._lock = threading.RLock()
        self._connections = {first: orders}
        self._socket = ExitStack()
        """Removes the Unix socket."""
        self._last: dict[str, object] = {}
        self._waits_since = 0.0
        self.report("process", [os.getpid(), pid_namespace()])
        _in_thread(self._follow, first, lines)

    @property
    def leaves(self) -> bool:
        """Whether the last program has reached the end of its ``with`` block, or has exited."""
        return self._left.is_set()

    def wait_until_left(self, seconds: float) -> None:
        self._left.wait(seconds)

    def listen(self, check: Callable[[JoinOrders], None]) -> None:
        """Accept further programs, unless ``check`` raises Trouble for them. The directory must be
        locked."""
        listener = socket.socket(socket.AF_UNIX)
        try:
            path = self._socket.enter_context(socket_path(self.orders.data_dir))
            with suppress(FileNotFoundError):
                os.unlink(path)
            listener.bind(path)
            self._socket.callback(os.unlink, path)
            os.chmod(path, 0o600)
        except OSError as error:  # a single program does not need it
            self.report("warning", f"other processes cannot share this member: {error}")
            return
        listener.listen()
        _in_thread(self._accept, listener, check)

    def report(self, kind: str, value: object) -> None:
        """Send a report to all programs, unless it repeats the previous one of its kind."""
        with self._lock:
            if self._last.get(kind) != value:
                self._last[kind] = value
                for connection in self._connections:
                    _send(connection, kind, value)

    def confirm(self) -> None:
        """Report that the member serves clients right now, except to programs that do not read."""
        with self._lock:
            for connection in self._connections:
                poller = poll()
                poller.register(connection, POLLOUT)
                if poller.poll(0):
                    _send(connection, "serves", True)

    def waits(self, reason: str) -> None:
        """Report what this copy is waiting for; empty if it no longer waits."""
        now = time.monotonic()
        if reason != self._last.get("reason"):
            self._waits_since = now
        self.report("reason", reason)
        if now - self._waits_since >= _QUIET_SECONDS or not reason:
            self.report("waiting", reason)

    def _accept(self, listener: socket.socket, check: Callable[[JoinOrders], None]) -> None:
        while not self.leaves:
            try:
                _in_thread(self._admit, listener.accept()[0], check)
            except OSError:  # for example, there are too many open files
                time.sleep(_LOOK_SECONDS)
        listener.close()

    def _admit(self, connection: socket.socket, check: Callable[[JoinOrders], None]) -> None:
        with connection:
            lines = read_lines(connection)
            if (orders := _parse(next(lines, b""))) is None:
                return
            try:
                check(orders)
            except Trouble as trouble:
                _send(connection, "refused", str(trouble))
                return
            with self._lock:
                if self.leaves:
                    return  # the program starts another process, which waits for this one
                self._connections[connection] = orders
                self._adopt_orders()
                for kind in _STATE:
                    if kind in self._last:
                        _send(connection, kind, self._last[kind])
            self._follow(connection, lines)

    def _adopt_orders(self) -> None:
        # A program that has been in a cluster must never help to create another one.
        connected = self._connections.values()
        cluster = next((one.cluster for one in (self.orders, *connected) if one.cluster), "")
        self.orders = max(connected, key=lambda one: one.started)._replace(cluster=cluster)

    def _follow(self, connection: socket.socket, lines: Iterator[bytes]) -> None:
        """Wait until a program leaves or exits."""
        has_exited = next(lines, None) is None
        with self._lock:
            if len(self._connections) > 1:
                del self._connections[connection]
                self._adopt_orders()
                _send(connection, "released", True)
                connection.close()
                return
            self._left.set()
            self.report("stopping", True)
        self._stop(0 if has_exited else self.orders.handover)

    def _stop(self, handover: float) -> NoReturn:
        with suppress(OSError):
            self._socket.close()
        deadline = time.monotonic() + handover
        while time.monotonic() < deadline and self.is_needed():
            time.sleep(_LOOK_SECONDS)
        # A running member hands over its leadership and closes its files.
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(STOP_SECONDS)
        os._exit(1)


def _parse(line: bytes) -> JoinOrders | None:
    """Parse a program's orders; None if it has sent none. Fields of later releases are ignored."""
    with suppress(ValueError, TypeError):
        found = json.loads(line)
        return JoinOrders(**{name: found[name] for name in JoinOrders._fields if name in found})
    return None


def _send(connection: socket.socket, kind: str, value: object) -> None:
    """Send a report without waiting. A program that is hundreds of reports behind is disconnected,
    and receives the current state when it connects again."""
    line = f"{json.dumps([kind, value])}\n".encode()
    with suppress(OSError):
        if connection.send(line, socket.MSG_DONTWAIT) == len(line):
            return
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def _in_thread(function: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, name="program", daemon=True).start()
