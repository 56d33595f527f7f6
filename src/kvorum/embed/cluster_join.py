"""Lets the instances of an application form their own cluster.

This module only starts or finds a process, supervises it, and connects a client. The process is
`kvorum.autocluster`, which does everything else.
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

from kvorum.client.errors import InvalidRequest, Unavailable
from kvorum.client.settings import parse_endpoint
from kvorum.client.validation import check_seconds, check_str
from kvorum.common.current_process import can_spawn_python
from kvorum.embed.join_ipc import (
    STARTING_MESSAGE,
    STOP_TIMEOUT_SECONDS,
    JoinOptions,
    connect_to_member_process,
    get_pid_namespace,
    read_lines,
)

if TYPE_CHECKING:
    from kvorum.client import AsyncClient, Client
    from kvorum.client.session import SharedConnectionState

C = TypeVar("C", "Client[bytes]", "AsyncClient[bytes]")

MIN_SECRET_BYTES: Final = 20
"""Anyone who can connect to an instance can test guesses of the secret offline."""
MIN_SECRET_BITS: Final = 40
"""The estimate for 20 random hex digits is about 60."""
_RESTART_BACKOFF_SECONDS: Final = (0.1, 1.0, 2.0, 5.0, 10.0)
"""Seconds before each restart of a process that keeps failing. The last value is repeated."""
_CONNECT_TIMEOUT_SECONDS: Final = 1.0
"""How long the client tries to connect to one member. During an election, it tries them all, and
two frozen ones must not delay it for long."""
_EXCLUDED_ENV_PREFIXES: Final = ("ETCD_", "NOTIFY_SOCKET", "PYTHONOPTIMIZE", "PYTHONINSPECT")
"""Prefixes of environment variables that are meant for the application or for another server."""

log: Final = logging.getLogger("kvorum.join")

_connections: Final[WeakSet[socket.socket]] = WeakSet()
"""This application's connections to the processes of members."""


def _close_inherited_connections() -> None:
    """Close the connections in a forked child, which would otherwise keep members running after its
    parent exits."""
    for connection in list(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_inherited_connections)


@contextmanager
def join(
    instances: str | Iterable[str],
    *,
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None = None,
    members: int = 3,
    replace_after: float = 60.0,
    create: bool = True,
    timeout: float | None = None,
) -> Iterator[Client[bytes]]:
    """Form a cluster with the other instances of this application, and return a client for it.

    `instances` lists one ``host`` or ``host:port`` for each instance, or is a single DNS name for
    all of them. Each instance uses three consecutive ports, by default 2379 to 2381. Pass this
    instance's `address` if several of the addresses belong to this machine. `secret` is the same
    random text of at least 20 characters for all instances, and gives full access to the cluster.
    `data_dir` is a directory that only this instance uses. Processes that pass the same directory,
    such as the workers of a web server, are one instance: they share its member, which runs until
    the last of them has left.

    `members` (1, 3 or 5) instances store the data and vote, and the others are only clients. The
    cluster is created once, when all instances in the list are running with empty directories. With
    ``create=False``, this instance only joins an existing cluster. A member that is unreachable for
    `replace_after` seconds is replaced, if an instance without a member is running. If the running
    instances differ in `members`, the largest number applies once enough instances are running for
    it.

    The member runs in a separate process, which is restarted if it fails and stops with the
    application. The ``with`` block begins once it is safe to stop another instance. Until then, the
    logger "kvorum.join" reports what is missing. At the end of the block, a member hands over to an
    instance without one, if there is any, which can take 20 seconds.

    Raises Unavailable after `timeout` seconds, ValueError for invalid arguments, and InvalidRequest
    if this instance cannot run with these addresses or this directory. If the cluster's only member
    loses its data, the client's calls raise InvalidRequest.
    """
    from kvorum.client import Client

    options = _build_join_options(
        instances,
        secret,
        data_dir,
        address,
        members=members,
        replace_after=replace_after,
        create=create,
    )
    timeout = None if timeout is None else check_seconds("timeout", timeout)
    supervisor = _MemberSupervisor(options)
    try:
        supervisor.start()
        wait([supervisor.ready], timeout)
        with supervisor.create_client(Client) as client:
            yield client
    finally:
        try:
            wait([supervisor.release_member()], options.handover + STOP_TIMEOUT_SECONDS)
        finally:
            supervisor.kill_if_overdue()


@asynccontextmanager
async def join_async(
    instances: str | Iterable[str],
    *,
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None = None,
    members: int = 3,
    replace_after: float = 60.0,
    create: bool = True,
    timeout: float | None = None,  # noqa: ASYNC109 - its error says what the join was waiting for
) -> AsyncIterator[AsyncClient[bytes]]:
    """Do the same as `join` for ``async with``, and return an AsyncClient."""
    from kvorum.client import AsyncClient

    options = _build_join_options(
        instances,
        secret,
        data_dir,
        address,
        members=members,
        replace_after=replace_after,
        create=create,
    )
    timeout = None if timeout is None else check_seconds("timeout", timeout)
    supervisor = _MemberSupervisor(options)
    try:
        supervisor.start()
        await asyncio.wait([asyncio.wrap_future(supervisor.ready)], timeout=timeout)
        async with supervisor.create_client(AsyncClient) as client:
            yield client
    finally:
        try:
            stopped = asyncio.wrap_future(supervisor.release_member())
            await asyncio.wait([stopped], timeout=options.handover + STOP_TIMEOUT_SECONDS)
        finally:
            supervisor.kill_if_overdue()


def _estimate_entropy_bits(secret: bytes) -> float:
    """Estimate the entropy of a secret. Characters that repeat an earlier pair, or continue a
    sequence such as ``abc``, add none. This cannot recognize words, or a secret that is public."""
    pairs = {pair for pair in pairwise(secret) if abs(pair[1] - pair[0]) > 1}
    return len(pairs) * math.log2(len(set(secret)))


def _build_join_options(
    instances: str | Iterable[str],
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None,
    *,
    members: int,
    replace_after: float,
    create: bool,
) -> JoinOptions:
    """Check the arguments of `join`. Raises ValueError, TypeError, InvalidRequest."""
    if not isinstance(secret, str | bytes):
        raise TypeError(f"secret must be text or bytes, not {type(secret).__name__}")
    # A secret from a file often ends with a line break, and the same one from a variable does not.
    raw = os.fsencode(secret).strip()
    if len(raw) < MIN_SECRET_BYTES or _estimate_entropy_bits(raw) < MIN_SECRET_BITS:
        raise ValueError(
            f"secret must have at least {MIN_SECRET_BYTES} random characters; generate one with:"
            " python -c 'import secrets; print(secrets.token_urlsafe())'"
        )
    if members not in (1, 3, 5):
        raise ValueError(f"members must be 1, 3 or 5, not {members!r}")
    if replace_after != math.inf and check_seconds("replace_after", replace_after) < 1:
        raise ValueError(f"replace_after must be at least 1 second, not {replace_after!r}")
    if not can_spawn_python():
        raise InvalidRequest(
            "embed.join must start a Python process, which a frozen program cannot do"
        )
    if not isinstance(data_dir, str | os.PathLike):
        raise TypeError(f"data_dir must be a path, not {data_dir!r}")
    if not data_dir:
        raise ValueError("data_dir must not be empty")
    directory, local_address = (
        os.path.abspath(data_dir),
        "" if address is None else check_str("address", address),
    )
    return JoinOptions(
        _parse_instance_addresses(instances),
        raw.hex(),
        directory,
        local_address,
        members,
        replace_after,
        create,
        started=time.time(),
    )


def _parse_instance_addresses(instances: str | Iterable[str]) -> list[str]:
    """Return the addresses in the first argument of `join`. Raises ValueError, TypeError."""
    is_list = isinstance(instances, Iterable) and not isinstance(instances, str | bytes)
    addresses: list[str] = []
    for item in instances if is_list else [instances]:
        if not isinstance(item, str):
            raise TypeError(f'instances must contain text, such as "10.0.0.1:2379", not {item!r}')
        addresses += filter(None, map(str.strip, item.split(",")))
    if not addresses:
        raise ValueError("instances is empty: pass their addresses, or a DNS name for all")
    return addresses


class _MemberSupervisor:
    """Keeps the member's process running, and handles its reports, in a thread."""

    def __init__(self, options: JoinOptions) -> None:
        self.ready = Future[None]()
        """Done when the application can continue, or if the instance cannot run."""
        self._options = options
        self._stopped = Future[None]()
        self._leaving = threading.Event()
        self._lock = threading.Lock()
        self._owner_pid = os.getpid()
        self._is_started = False
        self._connection: socket.socket | None = None
        self._member_pid: int | None = None
        """The ID of the member's process, while this application is connected to it and can see
        it."""
        self._kill_deadline = math.inf
        """When that process must have reacted to `release_member`, on the monotonic clock."""
        self._is_restart_expected = False
        """Whether the connection ends for a normal reason."""
        self._session: SharedConnectionState | None = None
        self._connection_info: list[Any] = []
        """The endpoints, the user, the password, and the path of the CA's certificate."""
        self._reason = STARTING_MESSAGE
        self._fatal_error = ""
        self._is_cluster_lost = False
        """Whether the application's cluster is gone for good."""
        self._failures = 0

    def start(self) -> None:
        threading.Thread(target=self._run_thread, name="kvorum-join", daemon=True).start()
        self._is_started = True

    def create_client(self, client_type: type[C]) -> C:
        """Return a client that follows membership changes. Raises InvalidRequest, Unavailable."""
        if not self.ready.done():
            raise Unavailable(f"cannot join the cluster: {self._reason}")
        with self._lock:
            if self._fatal_error:
                raise InvalidRequest(self._fatal_error)
            endpoints, user, password, cacert = self._connection_info
            client = client_type(endpoints, user=user, password=password, cacert=cacert)
            session = self._session = client._view.session
            session.settings = session.settings._replace(connect_timeout=_CONNECT_TIMEOUT_SECONDS)
        return client

    def release_member(self) -> Future[None]:
        """Release the member. The result is done once it has stopped, or has confirmed that other
        applications still use it."""
        if os.getpid() == self._owner_pid:  # in a forked child, it belongs to the parent
            with self._lock:
                self._leaving.set()
                self._kill_deadline = (
                    time.monotonic() + self._options.handover + STOP_TIMEOUT_SECONDS - 1
                )
                if self._connection is not None:
                    _send_line(self._connection, "")
                if self._is_started:
                    return self._stopped
        completed = Future[None]()
        completed.set_result(None)
        return completed

    def kill_if_overdue(self) -> None:
        """End the process if it hangs, or if no other application uses it and this one cannot wait.
        A member's files survive this."""
        if os.getpid() == self._owner_pid and time.monotonic() >= self._kill_deadline:
            with self._lock, suppress(OSError):
                if self._member_pid is not None:
                    os.kill(self._member_pid, signal.SIGKILL)
            wait([self._stopped], STOP_TIMEOUT_SECONDS)

    def _run_restart_loop(self) -> None:
        while (
            self._supervise_process() and not self._leaving.is_set() and not self._is_cluster_lost
        ):
            if self._is_restart_expected:
                continue
            if not self.ready.done() and (
                self._fatal_error or self._failures == len(_RESTART_BACKOFF_SECONDS)
            ):
                break
            log.warning("the member's process has exited; restarting it")
            self._leaving.wait(
                _RESTART_BACKOFF_SECONDS[min(self._failures, len(_RESTART_BACKOFF_SECONDS) - 1)]
            )
            self._failures += 1

    def _run_thread(self) -> None:
        try:
            self._run_restart_loop()
        finally:
            if not self.ready.done():
                self._fatal_error = self._fatal_error or f"the member cannot start: {self._reason}"
                self.ready.set_result(None)
            self._stopped.set_result(None)

    def _supervise_process(self) -> bool:
        """Connect to the member's process or start it, and handle its reports until the connection
        ends. Return False if the application is leaving, or is a fork in which gevent kept this
        thread."""
        with self._lock:
            if self._leaving.is_set() or os.getpid() != self._owner_pid:
                return False
            child, connection = None, connect_to_member_process(self._options.data_dir)
            # A process that has just begun to stop closes the connection without a report.
            self._is_restart_expected = connection is not None
            if connection is None:
                try:
                    child, connection = _spawn_member_process()
                except OSError as error:
                    self._handle_report("refused", f"cannot start the member's process: {error}")
                    return True
                self._member_pid = child.pid
            self._connection = connection
            _connections.add(connection)
            _send_line(connection, json.dumps(self._options._asdict()))
        is_released = False
        with connection:
            for line in read_lines(connection):
                kind, value = json.loads(line)
                self._is_restart_expected, is_released = kind == "restart", kind == "released"
                self._handle_report(kind, value)
            if os.getpid() != self._owner_pid:
                return False
            with self._lock:
                self._connection = self._member_pid = None
        if child is not None and is_released:
            threading.Thread(target=child.wait, name="kvorum-join", daemon=True).start()
        elif child is not None:
            child.wait()
        elif self._is_restart_expected:
            self._leaving.wait(_RESTART_BACKOFF_SECONDS[0])
        return True

    def _handle_report(self, kind: str, value: Any) -> None:
        if kind in ("access", "serves"):
            # After a failover, the client returns to this instance's member as soon as that works.
            # It is then unaffected by failures of the others.
            with self._lock:
                self._connection_info = value if kind == "access" else self._connection_info
                if self._session is not None:
                    urls = [parse_endpoint(url, secure=True) for url in self._connection_info[0]]
                    self._session.set_endpoints(urls)
        elif kind == "ready" and value:
            self._failures = 0
            if not self.ready.done():
                self.ready.set_result(None)
        elif kind == "stopping":
            self._kill_deadline = 0.0
        elif kind == "process":
            pid, namespace = value
            self._member_pid = pid if namespace == get_pid_namespace() else None
        elif kind == "cluster" and self._options.cluster not in ("", value):
            self._fail_permanently(
                "this program's cluster was replaced by a new one: restart the program"
            )
        elif kind == "cluster":
            self._options = self._options._replace(cluster=value)
        elif kind == "lost":
            self._fail_permanently(value)
        elif kind == "refused" and not self.ready.done():
            self._fatal_error = value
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

    def _fail_permanently(self, reason: str) -> None:
        """Make all calls fail. Otherwise, recipes and locks would wait for a server forever."""
        with self._lock:
            self._is_cluster_lost, self._fatal_error = True, reason
            if self._session is not None:
                self._session.fatal_reason = reason
        if self.ready.done():
            log.error("%s", reason)


def _spawn_member_process() -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start the member's process, and return it with a connection to it. Raises OSError."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(_EXCLUDED_ENV_PREFIXES)
    }
    # The application may have found Kvorum through a path that it added itself. Its own directory
    # comes first in that list, and is left out because its modules could hide those of Python.
    paths = sys.path if sys.flags.safe_path else sys.path[1:]
    root = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    environment["PYTHONPATH"] = os.pathsep.join([*filter(None, paths), root])
    parent_socket, child_socket = socket.socketpair()
    parent_socket.settimeout(None)  # the application may have set a default
    with child_socket:
        try:
            child = subprocess.Popen(
                [sys.executable, "-P", "-m", "kvorum.autocluster"],
                stdin=child_socket.fileno(),
                stdout=subprocess.DEVNULL,
                env=environment,
                # Ctrl-C must reach only the application, which needs the member to release its
                # locks.
                start_new_session=True,
            )
        except OSError:
            parent_socket.close()
            raise
    return child, parent_socket


def _send_line(connection: socket.socket, line: str) -> None:
    with suppress(OSError):  # the process has just exited
        connection.sendall(f"{line}\n".encode())
