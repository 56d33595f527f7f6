"""Starts or finds the member's process, restarts it, and handles its reports."""

from __future__ import annotations

import errno
import logging
import math
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple, assert_never
from weakref import WeakSet

from kvorum._common.close_on_fork import fork_lock
from kvorum._common.disk_errors import SHORTAGE_ERRNOS
from kvorum._common.installation import INSTALLATION, is_at_least
from kvorum._common.interpreter import find_python
from kvorum._common.member_env_file import format_socket_url
from kvorum._common.reserved_names import INSTANCE_METADATA
from kvorum._common.run_dir import RUN_DIR
from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.ipc import (
    LONG_WAIT_SECONDS,
    STOP_TIMEOUT_SECONDS,
    LocalOptions,
    Options,
    connect_to_member_process,
    get_pid_namespace,
    read_lines,
)
from kvorum._hosting.attachment.public_secrets import REFUSAL_PREFIX
from kvorum._hosting.attachment.restart_policy import (
    Attempt,
    Counters,
    Ending,
    Fail,
    StartAgain,
    Stop,
    decide_next,
)
from kvorum.client.errors import InvalidRequest, Unavailable
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import DEFAULT_TIMEOUT_SECONDS, parse_endpoint, resolve_settings
from kvorum.embed.file_systems import check_not_shared
from kvorum.embed.process import spawn_member_process
from kvorum.version import VERSION

_OFFER_SECONDS: Final = 1.5
"""How long an application stays after it has offered to replace the process, and after the
successor is ready, so that the others can attach. They may be unable to start one themselves."""
_REPLACEMENT_SECONDS: Final = 10.0
_EXIT_TIMEOUT_SECONDS: Final = 2.0
"""How long a process that has closed its connection may take to exit."""
_ENDINGS: Final[dict[type, Ending]] = {
    reports.Released: Ending.LEFT,
    reports.Replaced: Ending.REPLACED,
    reports.Restart: Ending.RESTARTED,
}
_CONNECT_TIMEOUT_SECONDS: Final = 1.0
"""How long the client tries to connect to one member. During an election, it tries them all, and
two frozen ones must not delay it for long."""

log: Final = logging.getLogger("kvorum.join")

_connections: Final[WeakSet[socket.socket]] = WeakSet()
"""This application's connections to the processes of members."""


def _close_inherited_connections() -> None:
    """Close the connections in a forked child, which would otherwise keep members running after its
    parent exits."""
    for connection in list(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_inherited_connections)


class _Transcript(NamedTuple):
    """What has arrived on one connection."""

    ending: Ending | None = None
    """What the process has announced."""
    has_reports: bool = False
    was_ready: bool = False
    has_error: bool = False
    output: str = ""
    """The last line of standard error."""

    def add(self, report: reports.Report) -> _Transcript:
        return self._replace(
            ending=_ENDINGS.get(type(report), self.ending),
            has_reports=True,
            was_ready=self.was_ready or isinstance(report, reports.Ready),
            has_error=self.has_error or isinstance(report, reports.Refused | reports.Failed),
        )


class MemberSupervisor:
    """Keeps the member's process running, and handles its reports, in a thread. Unless the
    application ``waits`` for `ready`, nobody could receive an error, so failures are retried.

    A fork waits while the thread is at work. The child would otherwise inherit a module that is
    half imported, or keep the pipe open for which `subprocess.Popen` waits.
    """

    def __init__(self, options: Options, session: SharedConnectionState, *, waits: bool) -> None:
        self.ready = Future[None]()
        """Done when the application can continue, or if the instance cannot run."""
        self._options = replace(options, process=_describe_process(), waits=waits)
        self._forked: MemberSupervisor | None = None
        """The supervisor that replaces this one after a fork."""
        self._is_state_known = threading.Event()
        self._stopped = Future[None]()
        self._leaving = threading.Event()
        self._lock = threading.RLock()  # the garbage collector can call `release_member`
        self._owner_pid = os.getpid()
        self._is_started = self.is_released = False
        self._children: list[subprocess.Popen[bytes]] = []
        """The processes that this application has started, and that may still run."""
        self._connection: socket.socket | None = None
        self._member_pid: int | None = None
        """The ID of the member's process, while this application is connected to it and can see
        it."""
        self._kill_deadline = math.inf
        """When that process must have reacted to `release_member`, on the monotonic clock."""
        self._needed_until, self._is_closing = 0.0, False
        self._session = session
        self._address = ""
        self._access: reports.Access | None = None
        self._reason: str | None = None
        """None until the process reports one."""
        self._activity = ""
        """The last step that the current process has begun."""
        self._started_at = time.monotonic()

    def start(self) -> None:
        """Let the client's calls wait until the member is known. Raises InvalidRequest."""
        # Not only in the process that starts the member, because any other may have to take over.
        if isinstance(self._options, LocalOptions):
            check_not_shared(self.data_dir)
        self._session.attach = self.attach
        self._session.get_wait_reason = self._explain_missing_connection
        self._start_thread()

    def _start_thread(self) -> None:
        threading.Thread(target=self._run_thread, name="kvorum-join", daemon=True).start()
        self._is_started = True

    def wait_for_state(self) -> None:
        """Let a running member report, so that a new worker does not fail its first probe."""
        self._is_state_known.wait(_CONNECT_TIMEOUT_SECONDS)

    @property
    def latest(self) -> MemberSupervisor:
        """The supervisor of the last process that has attached: this one, or an ancestor."""
        return self if self._forked is None else self._forked.latest

    def attach(self) -> MemberSupervisor:
        """Return this process's supervisor. A fork gets one only when it uses the client, so that
        other child processes do not keep the member running."""
        if (latest := self.latest)._owner_pid == os.getpid() or latest.is_released:
            return latest
        with fork_lock():
            if latest._forked is None:
                if latest._connection is not None:
                    with suppress(OSError):
                        latest._connection.close()  # a fork in C code has skipped the hook
                forked = MemberSupervisor(latest._options, self._session, waits=False)
                forked._start_thread()  # it keeps using the members that its parent knew
                latest._forked = forked
        latest._forked.wait_for_state()
        return latest._forked

    @property
    def reason(self) -> str:
        """Why the instance is not ready; empty if it is."""
        if (reason := self._session.fatal_reason or self._reason) is not None:
            return reason
        if self._activity or time.monotonic() - self._started_at < LONG_WAIT_SECONDS:
            return self._activity or "the member's process is starting"
        return (
            f"the member's process ({find_python()}) has not responded yet: it is still loading"
            " Kvorum, or it is paused or stuck"
        )

    @property
    def data_dir(self) -> str:
        return self._options.data_dir

    @property
    def cluster(self) -> str:
        """The cluster's token, which changes with each restore or recovery."""
        return self._options.cluster

    @property
    def stop_timeout(self) -> float:
        """How many seconds to wait for the result of `release_member`."""
        return self._options.handover + STOP_TIMEOUT_SECONDS

    def check_ready(self) -> None:
        """Raise ValueError, InvalidRequest or Unavailable unless the application can continue."""
        if (self._session.fatal_reason or "").startswith(REFUSAL_PREFIX):
            raise ValueError(self._session.fatal_reason)
        if self._session.fatal_reason:
            raise InvalidRequest(self._session.fatal_reason)
        if not self.ready.done():
            raise Unavailable(f"cannot {self._options.action}: {self.reason}")

    def _explain_missing_connection(self) -> str:
        if isinstance(self._options, LocalOptions):
            return f"the store is not running yet: {self.attach().reason}"
        return f"this instance has not joined the cluster yet: {self.attach().reason}"

    def prepare_to_leave(self) -> bool:
        """Make no more offers. Return False while the application may have to start a successor."""
        if os.getpid() != self._owner_pid:
            return True
        with self._lock:
            self._is_closing = True
            return time.monotonic() >= self._needed_until or self._has_left

    def release_member(self) -> Future[None]:
        """Release the member. The result is done once it has stopped, or has confirmed that other
        applications still use it."""
        self.is_released = True
        if os.getpid() == self._owner_pid:  # in a forked child, it belongs to the parent
            with self._lock:
                self._leaving.set()
                self._kill_deadline = time.monotonic() + self.stop_timeout - 1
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

    @property
    def _is_awaited(self) -> bool:
        return self._options.waits and not self.ready.done()

    def _run_restart_loop(self) -> None:
        counters = Counters()
        while True:
            attempt = self._use_process(may_yield=counters.may_yield)
            match decide_next(attempt, counters, is_awaited=self._is_awaited):
                case Stop():
                    return
                case Fail(text):
                    self._fail_permanently(text)
                    return
                case StartAgain(seconds, counters):
                    self._reason = self._reason or None
                    if isinstance(self._options, LocalOptions):  # there is no other member to use
                        self._session.get_wait_reason = self._explain_missing_connection
                    if attempt.ending is Ending.FAILED:
                        log.warning("the member's process has exited; restarting it")
                    self._leaving.wait(seconds)

    def _run_thread(self) -> None:
        try:
            self._run_restart_loop()
        except Exception as error:
            log.exception("cannot supervise the member's process")
            self._fail_permanently(f"cannot supervise the member's process: {error!r}")
        finally:
            if self._is_awaited:
                self._fail_permanently(f"the member cannot start: {self.reason}")
            self._stopped.set_result(None)
        if os.getpid() != self._owner_pid:
            # gevent kept this thread in a fork. `threading` has forgotten it, and fails if it ends.
            threading.Event().wait()
        for child in self._children:  # other applications may still use one
            child.wait()

    @property
    def _has_left(self) -> bool:
        """gevent keeps the thread in a fork, where it must end, too."""
        is_fork = os.getpid() != self._owner_pid
        return is_fork or self._leaving.is_set() or bool(self._session.fatal_reason)

    def _use_process(self, *, may_yield: bool) -> Attempt:
        """Connect to the member's process or start it, and handle its reports until the connection
        ends. After any error of the system, the next attempt starts afresh."""
        self._started_at, self._activity = time.monotonic(), ""
        try:
            return self._connect_and_listen(may_yield=may_yield)
        except (OSError, MemoryError) as error:
            text = f"cannot run the member's process: {str(error) or 'out of memory'}"
            may_pass = not isinstance(error, OSError) or error.errno in SHORTAGE_ERRNOS
            self._handle_report(reports.Failed(text) if may_pass else reports.Refused(text))
            self._is_state_known.set()
            return self._end_attempt(Ending.FAILED)

    def _connect_and_listen(self, *, may_yield: bool) -> Attempt:
        with fork_lock(), self._lock:
            if self._has_left:
                return Attempt(Ending.LEFT)
            self._children = [child for child in self._children if child.poll() is None]
            child, connection = None, connect_to_member_process(self._options.data_dir)
            if connection is None:
                self._is_state_known.set()
                if (spawned := spawn_member_process(self._options, may_yield=may_yield)) is None:
                    return self._end_attempt(Ending.YIELDED)
                child, connection = spawned
                self._member_pid = child.pid
                self._children.append(child)
            self._connection = connection
            _connections.add(connection)
            _send_line(connection, self._options.encode())
        with connection:
            try:
                heard = self._handle_reports(connection)
            finally:
                if os.getpid() == self._owner_pid:
                    with self._lock:
                        self._connection = self._member_pid = None
        return self._end_attempt(self._find_ending(child, heard), was_ready=heard.was_ready)

    def _end_attempt(self, ending: Ending, *, was_ready: bool = False) -> Attempt:
        seconds = time.monotonic() - self._started_at
        return Attempt(Ending.LEFT if self._has_left else ending, seconds, was_ready, self.reason)

    def _handle_reports(self, connection: socket.socket) -> _Transcript:
        heard = _Transcript()
        for line in read_lines(connection):
            if not line.startswith(b'["'):  # standard error, until Kvorum has been imported
                if text := line.decode(errors="replace").rstrip():
                    heard = heard._replace(output=text)
                    log.error("%s", text)
            elif (report := reports.decode(line)) is not None:
                heard = heard.add(report)
                self._handle_report(report)
                if isinstance(report, reports.Reason | reports.Refused):
                    self._is_state_known.set()
        return heard

    def _find_ending(self, child: subprocess.Popen[bytes] | None, heard: _Transcript) -> Ending:
        if heard.ending is Ending.LEFT or os.getpid() != self._owner_pid:
            return Ending.LEFT
        if child is None:
            # A process that has just begun to stop closes the connection without a report.
            is_dismissed = heard.ending is Ending.RESTARTED or not heard.has_reports
            return Ending.DISMISSED if is_dismissed else heard.ending or Ending.FAILED
        try:
            code = child.wait(_EXIT_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:  # only the connection has failed
            return heard.ending or Ending.DISMISSED
        if not (heard.ending or heard.has_error or self._leaving.is_set()):
            how = f"exited with code {code}" if code >= 0 else f"was ended by signal {-code}"
            details = heard.output or f"see kvorum.log in {self.data_dir}"
            self._reason = f"the member's process ({find_python()}) {how}: {details}"
        return heard.ending or Ending.FAILED

    def _handle_report(self, report: reports.Report) -> None:
        match report:
            case reports.Access():
                self._access = report
                self._update_session()
            case reports.Socket(name):
                path = os.path.join(self.data_dir, RUN_DIR, name)
                self._access = reports.Access([format_socket_url(path)], "", "", "")
                self._update_session()
            case reports.Serving():
                # After a failover, the client returns to this instance's member as soon as that
                # works. It is then unaffected by failures of the others.
                self._update_session()
            case reports.Address(address):
                self._address = address
            case reports.Ready():
                self._needed_until = min(self._needed_until, time.monotonic() + _OFFER_SECONDS)
                if not self.ready.done():
                    self.ready.set_result(None)
            case reports.Stopping():
                self._kill_deadline = 0.0
            case reports.Process(pid, namespace):
                self._member_pid = pid if namespace == get_pid_namespace() else None
            case reports.Cluster(token) if self._options.accepts_cluster(token):
                self._options = replace(self._options, cluster=token)
            case reports.Cluster():
                self._fail_permanently(
                    "this program's cluster was replaced by a new one: restart the program"
                )
            case reports.Lost(text) if not (self._is_awaited or threading.main_thread().is_alive()):
                # An exit handler may delete a temporary directory. Any later call still raises.
                self._session.fail_permanently(text)
            case reports.Lost(text):
                self._fail_permanently(text)
            case reports.Refused(text) if self._is_awaited:
                self._fail_permanently(text)
            case reports.Refused(text) | reports.Failed(text):
                self._reason = text
                log.error("%s", text)
            case reports.Activity(text):
                self._activity = text
            case reports.Reason(text):
                self._reason = text
            case reports.Waiting(text) if text:
                log.warning("waiting for the %s: %s", self._options.subject, text)
            case reports.Warn(text):
                log.warning("%s", text)
            case reports.Restart(text):
                if self._needed_until:
                    self._needed_until = time.monotonic() + _REPLACEMENT_SECONDS
                log.info("%s", text)
            case reports.Changed(text):
                log.info("changed the cluster's members: %s", text)
            case reports.InstallationGone(version):
                if INSTALLATION.is_intact() and is_at_least(VERSION, version):
                    self._offer_replacement()
            case reports.Waiting() | reports.Released() | reports.Replaced():
                pass
            case _:
                assert_never(report)

    def _offer_replacement(self) -> None:
        with self._lock:
            if self._connection is not None and not (self._is_closing or self._leaving.is_set()):
                self._needed_until = time.monotonic() + _OFFER_SECONDS
                _send_line(self._connection, reports.REPLACEMENT_OFFER)

    def _update_session(self) -> None:
        assert self._access is not None
        with fork_lock():
            self._connect_session(self._access)

    def _connect_session(self, access: reports.Access) -> None:
        endpoints, user, password, cacert = access
        session = self._session
        if session.get_wait_reason is None and session.settings.password == password:
            session.set_endpoints([parse_endpoint(url, secure=True) for url in endpoints])
            return
        try:
            settings = resolve_settings(
                (endpoints,),
                (user, password),
                (cacert, None, None),
                tls=None,
                timeout=DEFAULT_TIMEOUT_SECONDS,
            )
        except InvalidRequest as error:  # the directory is gone, or there are no descriptors
            raise OSError(errno.EAGAIN, str(error)) from None
        metadata = ((INSTANCE_METADATA, self._address),) if self._address else ()
        session.connect(
            settings._replace(connect_timeout=_CONNECT_TIMEOUT_SECONDS, metadata=metadata)
        )

    def _fail_permanently(self, reason: str) -> None:
        """Make all calls fail. Otherwise, recipes and locks would wait for a server forever."""
        self._session.fail_permanently(reason)
        if self._is_awaited:
            self.ready.set_result(None)
        else:
            log.error("%s", reason)


def _describe_process() -> str:
    """Of the arguments, only a subcommand is included, because the others may be secret."""
    program, *arguments = sys.argv or [""]
    command = [word for word in arguments[:1] if re.fullmatch("[a-z_]+", word)]
    return f"{os.getpid()} ({' '.join([os.path.basename(program) or 'python', *command])})"


def _send_line(connection: socket.socket, line: str) -> None:
    try:
        connection.sendall(f"{line}\n".encode())
    except OSError:  # unless the process has just exited, it must not wait for the line
        with suppress(OSError):
            connection.shutdown(socket.SHUT_WR)
