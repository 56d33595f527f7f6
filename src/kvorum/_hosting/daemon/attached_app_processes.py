"""The connections to the applications that use this member. `kvorum.embed.supervisor` is
their other end.

The application that started this process is connected to standard input. Others, such as additional
workers of a web server, connect to a Unix socket in the data directory. Each sends its
`Options` first, so that the secret is in neither the command line nor the environment. Any
further line means that it is leaving, unless it offers to replace this process. This process sends
`kvorum._hosting.attachment.reports`.
"""

from __future__ import annotations

import os
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import replace
from importlib import import_module
from select import POLLOUT, poll
from typing import Final, Generic, NoReturn, TypeVar

from kvorum._common.disk_errors import SHORTAGE_ERRNOS
from kvorum._common.installation import INSTALLATION
from kvorum._common.supervision import (
    exit_process,
    keep_running,
    start_thread,
    start_thread_with_restarts,
)
from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.ipc import (
    LONG_WAIT_SECONDS,
    STOP_TIMEOUT_SECONDS,
    Options,
    decode_options,
    get_join_socket,
    get_pid_namespace,
    read_lines,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.wait_reasons import save_wait_reason
from kvorum._wire.net.unix_sockets import shorten_socket_path
from kvorum.version import VERSION

T = TypeVar("T", bound=Options)

_POLL_SECONDS: Final = 0.05
"""The interval between two checks of whether a handover has finished."""
_WAIT_CHECK_SECONDS: Final = 1.0
_INSTALLATION_CHECK_SECONDS: Final = 0.8
_OFFER_SECONDS: Final = 0.2
"""How long applications have to respond. A later offer counts in the next round."""
LATE_IMPORTS: Final = (
    *("bcrypt", "kvorum._wire.bolt.reader", "kvorum._member.backend.repack_subprocess"),
    *("kvorum._member.membership.v2store", "kvorum._member.server.repair.compare.scrub_subprocess"),
    *(
        "kvorum._member.server.snapshots.db_stream",
        "kvorum._member.server.snapshots.index_subprocess",
    ),
    *("lmdb.verify", "shutil", "tempfile"),
)
"""What a member leaves out at its start, but cannot keep running without."""
_REPLAYED_REPORT_KINDS: Final = (
    reports.Process,
    reports.Address,
    reports.Cluster,
    reports.Access,
    reports.Socket,
    reports.Activity,
    reports.Reason,
    reports.Waiting,
    reports.Ready,
)
"""The kinds of reports that an application receives when it connects, in order."""


class AlreadyRunningError(Exception):
    """Raised when another process runs the member of this directory, and accepts applications."""


class DataLostError(SetupError):
    """Raised when an application can never reach its data again."""


def run_and_report_errors(
    apps: AttachedAppProcesses[T], run: Callable[[AttachedAppProcesses[T]], int]
) -> int:
    """Return the exit code. The applications restart this process, unless they are leaving."""
    try:
        return run(apps)
    except AlreadyRunningError:
        apps.report(reports.Restart("another process has started the member"))
        return 0
    except SetupError as setup_error:
        apps.report(_to_report(setup_error))
    except OSError as error:
        path = error.filename or apps.options.data_dir
        kind = reports.Failed if error.errno in SHORTAGE_ERRNOS else reports.Refused
        apps.report(kind(f"cannot use {path}: {error.strerror}"))
    except Exception as error:
        apps.report(reports.Failed(f"the member's process has failed: {error!r}"))
        raise
    return 1


def _to_report(error: SetupError) -> reports.Report:
    return (reports.Lost if isinstance(error, DataLostError) else reports.Refused)(str(error))


class AttachedAppProcesses(Generic[T]):
    """The application processes that have called ``embed.local`` or ``embed.join`` for this
    directory. This process stops when the last of them has left or exited."""

    def __init__(self, kind: type[T]) -> None:
        first = socket.socket(fileno=os.dup(0))
        first.setblocking(True)  # gevent creates non-blocking sockets
        self._owns_stderr = os.path.sameopenfile(0, 2)
        """Whether standard error was that connection, for errors before this point."""
        with open(os.devnull, "r+b") as devnull:  # the member's children must not keep it open
            for fd in (0, 2) if self._owns_stderr else (0,):
                os.dup2(devnull.fileno(), fd)
        _reset_inherited_state()
        lines = read_lines(first)
        options = decode_options(next(lines, b""))
        if not isinstance(options, kind):
            sys.exit()
        self.options: T = options
        """The options of the application that started last, so that a reload can change them."""
        self._is_member_needed: Callable[[], bool] = lambda: False
        self._back_up_writes: Callable[[], str] = lambda: ""
        self._all_left = threading.Event()
        self._lock = threading.RLock()
        self._connections: dict[socket.socket, T] = {first: options}
        self._socket_cleanup = ExitStack()
        """Removes the Unix socket."""
        self._last_reports: dict[type[reports.Report], reports.Report] = {}
        self._reason, self._waiting_since = "", time.monotonic()
        self._member_dir: MemberDir | None = None
        self._offers: list[socket.socket] = []
        """The applications that have just offered to replace this process."""
        self._installation_problem = ""
        self.report(reports.Process(os.getpid(), get_pid_namespace()))
        start_thread("program", self._wait_for_disconnect, first, lines, on_failure=exit_process)
        start_thread_with_restarts("program", self._report_long_waits)

    @property
    def is_leaving(self) -> bool:
        """Whether the last application has closed its client, or has exited."""
        return self._all_left.is_set()

    def describe_conflict(self, difference: str) -> str:
        """Return the error for an application that cannot share the member."""
        with self._lock:
            processes = ", ".join(options.process for options in self._connections.values())
        return (
            f"{self.options.data_dir} is in use with {difference}. Stop these processes first:"
            f" {processes}"
        )

    def wait_until_all_left(self, timeout: float) -> None:
        self._all_left.wait(timeout)

    def listen(
        self,
        check: Callable[[T], None],
        *,
        is_member_needed: Callable[[], bool] = lambda: False,
        back_up_writes: Callable[[], str] = lambda: "",
        announce_restart: Callable[[], AbstractContextManager[str]] = lambda: nullcontext(""),
    ) -> None:
        """Accept more applications, unless ``check`` raises `SetupError` for them. The directory
        must be locked.

        After the last application has left, the member stays while it ``is_member_needed`` for a
        change of the cluster. Before any other leaves, ``back_up_writes`` waits until the writes so
        far are backed up, and returns an error message, or nothing. If this process's installation
        is gone, it restarts within ``announce_restart``, unless that provides a reason to wait.
        """
        self._is_member_needed, self._back_up_writes = is_member_needed, back_up_writes
        self._member_dir = MemberDir(self.options.data_dir)
        start_thread_with_restarts("program", self._watch_installation, announce_restart)
        if self._owns_stderr:
            log = os.open(self._member_dir.log_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            os.dup2(log, 2)
            os.close(log)
        listener, path = socket.socket(socket.AF_UNIX), get_join_socket(self._member_dir.path)
        try:
            with suppress(FileNotFoundError):
                os.unlink(path)
            with shorten_socket_path(path) as short_path:
                listener.bind(short_path)
            # By then, the path may lead to the socket of another store.
            run_dir = os.open(os.path.dirname(path), os.O_RDONLY)
            self._socket_cleanup.callback(os.unlink, os.path.basename(path), dir_fd=run_dir)
        except OSError as error:  # a single application does not need it
            if error.errno in SHORTAGE_ERRNOS:
                raise
            self.report(reports.Warn(f"other processes cannot share this member: {error}"))
            return
        listener.listen()
        start_thread_with_restarts("program", self._accept_connections, listener, check)

    def report(self, report: reports.Report) -> None:
        """Send a report to all applications, unless it repeats the previous one of its kind."""
        with self._lock:
            if self._last_reports.get(type(report)) != report:
                self._last_reports[type(report)] = report
                for connection in self._connections:
                    _send_report(connection, report)

    def report_serving(self) -> None:
        self._repeat(reports.Serving())

    def _repeat(self, report: reports.Report) -> None:
        """Send a periodic report. Skip applications that are not reading."""
        with self._lock:
            for connection in self._connections:
                poller = poll()
                poller.register(connection, POLLOUT)
                if poller.poll(0):
                    _send_report(connection, report)

    def report_waiting(self, reason: str) -> None:
        """Report what this node is waiting for; empty if it no longer waits."""
        with self._lock:
            self.report_activity(reason)
            self.report(reports.Reason(reason))
            if not reason:
                self.report(reports.Waiting(reason))

    def report_activity(self, activity: str) -> None:
        """Report a step that may block. Unless it takes long, it hides no earlier reason, such as
        the failure of the previous process."""
        with self._lock:
            if activity != self._reason:
                self._reason, self._waiting_since = activity, time.monotonic()
                self.report(reports.Activity(activity))

    def _report_long_waits(self) -> NoReturn:
        """Tell the applications' logs and ``doctor`` about a wait, even if its thread is stuck."""
        saved = None
        while True:
            time.sleep(_WAIT_CHECK_SECONDS)
            with self._lock:
                if self._reason and time.monotonic() - self._waiting_since >= LONG_WAIT_SECONDS:
                    self.report(reports.Reason(self._reason))
                    self.report(reports.Waiting(self._reason))
                last = self._last_reports.get(reports.Waiting)
            reason = last.text if isinstance(last, reports.Waiting) else ""
            reason = ". ".join(filter(None, (reason, self._installation_problem)))
            if self._member_dir and (reason or reason != saved):
                save_wait_reason(self._member_dir, saved := reason)

    def _watch_installation(self, announce: Callable[[], AbstractContextManager[str]]) -> None:
        intact_at = time.monotonic()
        while not self.is_leaving:
            # At random, so that two instances do not keep announcing their restarts together.
            time.sleep(_INSTALLATION_CHECK_SECONDS * random.uniform(0.5, 1))
            if INSTALLATION.is_intact() is not False:
                intact_at, self._installation_problem = time.monotonic(), ""
                if reports.Ready in self._last_reports:  # while the files are still there
                    for name in LATE_IMPORTS:
                        import_module(name)
                continue
            text = f"the member's installation ({INSTALLATION}) was deleted or changed"
            blocker = self._restart_with_offer(announce, f"{text}, so the member restarts")
            if time.monotonic() - intact_at >= LONG_WAIT_SECONDS:
                self._installation_problem = (
                    f"{text}. It keeps serving, but snapshots, backups, repairs and `kvorumctl"
                    f" doctor` can fail. It restarts once {blocker}"
                )
                self.report(reports.Warn(self._installation_problem))

    def _restart_with_offer(
        self, announce: Callable[[], AbstractContextManager[str]], reason: str
    ) -> str:
        """Exit if an application can start a successor. Otherwise, return what must happen."""
        self._repeat(reports.InstallationGone(VERSION))
        time.sleep(_OFFER_SECONDS)
        offers, self._offers = self._offers, []
        with announce() if offers else nullcontext("") as blocker:
            with self._lock:
                chosen = next((one for one in offers if one in self._connections), None)
                if blocker or chosen is None or self.is_leaving:
                    return blocker or f"a process with Kvorum {VERSION} or later uses the directory"
                for connection in self._connections:
                    is_chosen = connection is chosen
                    report = reports.Restart(reason) if is_chosen else reports.Replaced()
                    _send_report(connection, report)
            return self._stop_process(0)

    def _accept_connections(self, listener: socket.socket, check: Callable[[T], None]) -> None:
        while not self.is_leaving:
            try:
                connection, _ = listener.accept()
                start_thread(
                    "program", self._handle_connection, connection, check, on_failure=keep_running
                )
            except OSError:  # for example, there are too many open files
                time.sleep(_POLL_SECONDS)
        listener.close()

    def _handle_connection(self, connection: socket.socket, check: Callable[[T], None]) -> None:
        with connection:
            lines = read_lines(connection)
            if (options := decode_options(next(lines, b""))) is None:
                return
            try:
                if not isinstance(options, type(self.options)):
                    raise SetupError(self.describe_conflict(self.options.function))
                check(options)
            except SetupError as error:
                _send_report(connection, _to_report(error))
                return
            with self._lock:
                if self.is_leaving:
                    return  # the application starts another process, which waits for this one
                self._connections[connection] = options
                self._adopt_newest_options()
                for kind in _REPLAYED_REPORT_KINDS:
                    if kind in self._last_reports:
                        _send_report(connection, self._last_reports[kind])
            self._wait_for_disconnect(connection, lines)

    def _adopt_newest_options(self) -> None:
        # An application that has been in a cluster must never help to create another one.
        connected = self._connections.values()
        cluster = next(
            (options.cluster for options in (self.options, *connected) if options.cluster), ""
        )
        self.options = replace(max(connected, key=lambda options: options.started), cluster=cluster)

    def _wait_for_disconnect(self, connection: socket.socket, lines: Iterator[bytes]) -> None:
        """Wait until an application leaves or exits."""
        while (line := next(lines, None)) == reports.REPLACEMENT_OFFER.encode():
            self._offers.append(connection)
        has_exited = line is None
        # The others may be its children. If they end with its container, this process does, too.
        error = self._back_up_writes() if len(self._connections) > 1 and not has_exited else ""
        with self._lock:
            if len(self._connections) > 1:
                if error:
                    _send_report(connection, reports.Failed(error))
                del self._connections[connection]
                self._adopt_newest_options()
                _send_report(connection, reports.Released())
                connection.close()
                return
            self._all_left.set()
            self.report(reports.Stopping())
        self._stop_process(0 if has_exited else self.options.handover)

    def _stop_process(self, handover_timeout: float) -> NoReturn:
        with suppress(OSError):
            self._socket_cleanup.close()
        deadline = time.monotonic() + handover_timeout
        while time.monotonic() < deadline and self._is_member_needed():
            time.sleep(_POLL_SECONDS)
        # A running member hands over its leadership and closes its files.
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(STOP_TIMEOUT_SECONDS)
        os._exit(1)


def _reset_inherited_state() -> None:
    """Undo what the application that happened to start this process has chosen for itself."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # otherwise, workers have no exit codes
    os.umask(os.umask(0o077) & 0o077)


def _send_report(connection: socket.socket, report: reports.Report) -> None:
    """Send a report without waiting. An application that is hundreds of reports behind is
    disconnected, and receives the current state when it reconnects."""
    line = reports.encode(report)
    with suppress(OSError):
        if connection.send(line, socket.MSG_DONTWAIT) == len(line):
            return
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
