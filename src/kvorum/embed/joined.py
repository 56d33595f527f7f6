"""Lets the copies of a program form their own cluster.

This module only starts or finds a process, supervises it, and connects a client. The process is
`kvorum.commands.copies`, which does everything else.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

from kvorum.client.arguments import seconds, text
from kvorum.client.errors import Refused, Unavailable
from kvorum.client.settings import parse_endpoint
from kvorum.common.process import has_interpreter
from kvorum.embed.orders import (
    STARTING,
    STOP_SECONDS,
    JoinOrders,
    connect_to_member,
    pid_namespace,
    read_lines,
)

if TYPE_CHECKING:
    from kvorum.client import AsyncClient, Client
    from kvorum.client.session import Session

C = TypeVar("C", "Client[bytes]", "AsyncClient[bytes]")

SHORTEST_SECRET: Final = 20
"""In bytes. Anyone who can connect to a copy can test guesses of the secret offline."""
FEWEST_SECRET_BITS: Final = 40
"""The estimate for 20 random hex digits is about 60."""
_PAUSES: Final = (0.1, 1.0, 2.0, 5.0, 10.0)
"""Seconds before each restart of a process that keeps failing. The last value is repeated."""
_CONNECT_SECONDS: Final = 1.0
"""How long the client tries to connect to one member. During an election, it tries them all, and
two frozen ones must not delay it for long."""
_NOT_INHERITED: Final = ("ETCD_", "NOTIFY_SOCKET", "PYTHONOPTIMIZE", "PYTHONINSPECT")
"""Prefixes of environment variables that are meant for the program or for another server."""

log: Final = logging.getLogger("kvorum.join")

_connections: Final[WeakSet[socket.socket]] = WeakSet()
"""This program's connections to the processes of members."""


def _close_connections() -> None:
    """Close them in a forked child, which would otherwise keep members running after its parent."""
    for connection in list(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_connections)


@contextmanager
def join(
    copies: str | Iterable[str],
    *,
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None = None,
    members: int = 3,
    replace_after: float = 60.0,
    create: bool = True,
    timeout: float | None = None,
) -> Iterator[Client[bytes]]:
    """Form a cluster with the other copies of this program, and return a client for it.

    `copies` lists one ``host`` or ``host:port`` for each copy, or is a single DNS name for all of
    them. Each copy uses three consecutive ports, by default 2379 to 2381. Pass this copy's
    `address` if several of them belong to this machine. `secret` is the same random text of at
    least 20 characters for all copies, and gives full access to the cluster. `data_dir` is a
    directory that only this copy uses. Processes that pass the same one, such as the workers of a
    web server, are one copy: they share its member, which runs until the last of them has left.

    `members` (1, 3 or 5) copies store the data and vote, and the others are only clients. The
    cluster is created once, when all copies in the list are running with empty directories. With
    ``create=False``, this copy only joins an existing cluster. A member that is away for
    `replace_after` seconds is replaced, if a copy without a member is running. If the running
    copies differ in `members`, the largest number applies once enough copies are running for it.

    The member runs in a separate process, which is restarted if it fails and stops with the
    program. The ``with`` block begins once it is safe to stop another copy. Until then, the logger
    "kvorum.join" reports what is missing. At the end of the block, a member hands over to a copy
    without one, if there is any, which can take 20 seconds.

    Raises Unavailable after `timeout` seconds, ValueError for invalid arguments, and Refused if
    this copy cannot run with these addresses or this directory. If the cluster's only member loses
    its data, the client's calls raise Refused.
    """
    from kvorum.client import Client

    orders = _orders(
        copies, secret, data_dir, address, members=members, after=replace_after, create=create
    )
    timeout = None if timeout is None else seconds("timeout", timeout)
    keeper = _Keeper(orders)
    try:
        keeper.start()
        wait([keeper.ready], timeout)
        with keeper.connect(Client) as client:
            yield client
    finally:
        try:
            wait([keeper.leave()], orders.handover + STOP_SECONDS)
        finally:
            keeper.kill()


@asynccontextmanager
async def join_async(
    copies: str | Iterable[str],
    *,
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None = None,
    members: int = 3,
    replace_after: float = 60.0,
    create: bool = True,
    timeout: float | None = None,  # noqa: ASYNC109 - its error says what the copy was waiting for
) -> AsyncIterator[AsyncClient[bytes]]:
    """Do the same as `join` for ``async with``, and return an AsyncClient."""
    from kvorum.client import AsyncClient

    orders = _orders(
        copies, secret, data_dir, address, members=members, after=replace_after, create=create
    )
    timeout = None if timeout is None else seconds("timeout", timeout)
    keeper = _Keeper(orders)
    try:
        keeper.start()
        await asyncio.wait([asyncio.wrap_future(keeper.ready)], timeout=timeout)
        async with keeper.connect(AsyncClient) as client:
            yield client
    finally:
        try:
            ended = asyncio.wrap_future(keeper.leave())
            await asyncio.wait([ended], timeout=orders.handover + STOP_SECONDS)
        finally:
            keeper.kill()


def _estimate_bits(secret: bytes) -> float:
    """Estimate the entropy of a secret. Characters that repeat an earlier pair, or continue a
    sequence such as ``abc``, add none. This cannot recognize words, or a secret that is public."""
    pairs = {pair for pair in pairwise(secret) if abs(pair[1] - pair[0]) > 1}
    return len(pairs) * math.log2(len(set(secret)))


def _orders(
    copies: str | Iterable[str],
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None,
    *,
    members: int,
    after: float,
    create: bool,
) -> JoinOrders:
    """Check the arguments of `join`. Raises ValueError, TypeError, Refused."""
    if not isinstance(secret, str | bytes):
        raise TypeError(f"secret must be text or bytes, not {type(secret).__name__}")
    # A secret from a file often ends with a line break, and the same one from a variable does not.
    raw = os.fsencode(secret).strip()
    if len(raw) < SHORTEST_SECRET or _estimate_bits(raw) < FEWEST_SECRET_BITS:
        raise ValueError(
            f"secret must have at least {SHORTEST_SECRET} random characters; generate one with:"
            " python -c 'import secrets; print(secrets.token_urlsafe())'"
        )
    if members not in (1, 3, 5):
        raise ValueError(f"members must be 1, 3 or 5, not {members!r}")
    if after != math.inf and seconds("replace_after", after) < 1:
        raise ValueError(f"replace_after must be at least 1 second, not {after!r}")
    if not has_interpreter():
        raise Refused("embed.join must start a Python process, which a frozen program cannot do")
    if not isinstance(data_dir, str | os.PathLike):
        raise TypeError(f"data_dir must be a path, not {data_dir!r}")
    if not data_dir:
        raise ValueError("data_dir must not be empty")
    folder, own = os.path.abspath(data_dir), "" if address is None else text("address", address)
    return JoinOrders(
        _entries(copies), raw.hex(), folder, own, members, after, create, started=time.time()
    )


def _entries(copies: str | Iterable[str]) -> list[str]:
    """Return the addresses in the first argument of `join`. Raises ValueError, TypeError."""
    is_list = isinstance(copies, Iterable) and not isinstance(copies, str | bytes)
    entries: list[str] = []
    for item in copies if is_list else [copies]:
        if not isinstance(item, str):
            raise TypeError(f'copies must contain text, such as "10.0.0.1:2379", not {item!r}')
        entries += filter(None, map(str.strip, item.split(",")))
    if not entries:
        raise ValueError("copies is empty: pass the address of each copy, or a DNS name for all")
    return entries


class _Keeper:
    """Keeps the copy's process running, and handles its reports, in a thread."""

    def __init__(self, orders: JoinOrders) -> None:
        self.ready = Future[None]()
        """Done when the program can continue, or if the copy cannot run."""
        self._orders = orders
        self._ended = Future[None]()
        self._leaving = threading.Event()
        self._lock = threading.Lock()
        self._program = os.getpid()
        self._is_started = False
        self._connection: socket.socket | None = None
        self._process: int | None = None
        """The ID of the member's process, while this program is connected to it and can see it."""
        self._may_kill_at = math.inf
        """When that process must have reacted to `leave`, on the monotonic clock."""
        self._may_restart = False
        """Whether the connection ends for a normal reason."""
        self._session: Session | None = None
        self._access: list[Any] = []
        """The endpoints, the user, the password, and the path of the CA's certificate."""
        self._reason = STARTING
        self._refusal = ""
        self._is_lost = False
        """Whether the program's cluster is gone for good."""
        self._failures = 0

    def start(self) -> None:
        threading.Thread(target=self._keep_until_end, name="kvorum-join", daemon=True).start()
        self._is_started = True

    def connect(self, kind: type[C]) -> C:
        """Return a client that follows the changes of members. Raises Refused, Unavailable."""
        if not self.ready.done():
            raise Unavailable(f"cannot join the cluster: {self._reason}")
        with self._lock:
            if self._refusal:
                raise Refused(self._refusal)
            endpoints, user, password, cacert = self._access
            client = kind(endpoints, user=user, password=password, cacert=cacert)
            session = self._session = client._view.session
            session.settings = session.settings._replace(connect_time=_CONNECT_SECONDS)
        return client

    def leave(self) -> Future[None]:
        """Leave the member. The result is done once it has stopped, or has confirmed that other
        programs still use it."""
        if os.getpid() == self._program:  # in a forked child, it belongs to the parent
            with self._lock:
                self._leaving.set()
                self._may_kill_at = time.monotonic() + self._orders.handover + STOP_SECONDS - 1
                if self._connection is not None:
                    _send(self._connection, "")
                if self._is_started:
                    return self._ended
        nothing = Future[None]()
        nothing.set_result(None)
        return nothing

    def kill(self) -> None:
        """End the process if it hangs, or if no other program uses it and this one cannot wait. A
        member's files survive this."""
        if os.getpid() == self._program and time.monotonic() >= self._may_kill_at:
            with self._lock, suppress(OSError):
                if self._process is not None:
                    os.kill(self._process, signal.SIGKILL)
            wait([self._ended], STOP_SECONDS)

    def _keep(self) -> None:
        while self._run() and not self._leaving.is_set() and not self._is_lost:
            if self._may_restart:
                continue
            if not self.ready.done() and (self._refusal or self._failures == len(_PAUSES)):
                break
            log.warning("the member's process has exited; restarting it")
            self._leaving.wait(_PAUSES[min(self._failures, len(_PAUSES) - 1)])
            self._failures += 1

    def _keep_until_end(self) -> None:
        try:
            self._keep()
        finally:
            if not self.ready.done():
                self._refusal = self._refusal or f"the member cannot start: {self._reason}"
                self.ready.set_result(None)
            self._ended.set_result(None)

    def _run(self) -> bool:
        """Connect to the member's process or start it, and handle its reports until the connection
        ends. Return False if the program is leaving, or is a fork in which gevent kept this
        thread."""
        with self._lock:
            if self._leaving.is_set() or os.getpid() != self._program:
                return False
            child, connection = None, connect_to_member(self._orders.data_dir)
            # A process that has just begun to stop closes the connection without a report.
            self._may_restart = connection is not None
            if connection is None:
                try:
                    child, connection = _spawn()
                except OSError as error:
                    self._handle("refused", f"cannot start the member's process: {error}")
                    return True
                self._process = child.pid
            self._connection = connection
            _connections.add(connection)
            _send(connection, json.dumps(self._orders._asdict()))
        is_released = False
        with connection:
            for line in read_lines(connection):
                kind, value = json.loads(line)
                self._may_restart, is_released = kind == "restart", kind == "released"
                self._handle(kind, value)
            if os.getpid() != self._program:
                return False
            with self._lock:
                self._connection = self._process = None
        if child is not None and is_released:
            threading.Thread(target=child.wait, name="kvorum-join", daemon=True).start()
        elif child is not None:
            child.wait()
        elif self._may_restart:
            self._leaving.wait(_PAUSES[0])
        return True

    def _handle(self, kind: str, value: Any) -> None:
        if kind in ("access", "serves"):
            # After a failover, the client returns to this copy's member as soon as that works. It
            # is then unaffected by failures of the others.
            with self._lock:
                self._access = value if kind == "access" else self._access
                if self._session is not None:
                    urls = [parse_endpoint(url, secure=True) for url in self._access[0]]
                    self._session.redirect(urls)
        elif kind == "ready" and value:
            self._failures = 0
            if not self.ready.done():
                self.ready.set_result(None)
        elif kind == "stopping":
            self._may_kill_at = 0.0
        elif kind == "process":
            pid, namespace = value
            self._process = pid if namespace == pid_namespace() else None
        elif kind == "cluster" and self._orders.cluster not in ("", value):
            self._give_up("this program's cluster was replaced by a new one: restart the program")
        elif kind == "cluster":
            self._orders = self._orders._replace(cluster=value)
        elif kind == "lost":
            self._give_up(value)
        elif kind == "refused" and not self.ready.done():
            self._refusal = value
        elif kind in ("refused", "failed"):
            self._reason = value
            log.error("%s", value)
        elif kind == "reason":
            self._reason = value
        elif kind == "waiting" and value:
            log.warning("waiting for the cluster: %s", value)
        elif kind == "warning":
            log.warning("%s", value)
        elif kind == "restart":
            log.info("%s", value)
        elif kind == "changed":
            log.info("changed the cluster's members: %s", value)

    def _give_up(self, reason: str) -> None:
        """Make all calls fail. Otherwise, recipes and locks would wait for a server forever."""
        with self._lock:
            self._is_lost, self._refusal = True, reason
            if self._session is not None:
                self._session.refusal = reason
        if self.ready.done():
            log.error("%s", reason)


def _spawn() -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start the member's process, and return it with a connection to it. Raises OSError."""
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(_NOT_INHERITED)
    }
    # The program may have found Kvorum through a path that it added itself. Its own directory comes
    # first in that list, and is left out because its modules could hide those of Python.
    paths = sys.path if sys.flags.safe_path else sys.path[1:]
    root = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    environment["PYTHONPATH"] = os.pathsep.join([*filter(None, paths), root])
    ours, theirs = socket.socketpair()
    ours.settimeout(None)  # the program may have set a default
    with theirs:
        try:
            child = subprocess.Popen(
                [sys.executable, "-P", "-m", "kvorum.commands.copies"],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                env=environment,
                # Ctrl-C must reach only the program, which needs the member to release its locks.
                start_new_session=True,
            )
        except OSError:
            ours.close()
            raise
    return child, ours


def _send(connection: socket.socket, line: str) -> None:
    with suppress(OSError):  # the process has just exited
        connection.sendall(f"{line}\n".encode())
