"""The process from which members for tests are forked: ``python -m kvorum.testing.fork_server FD``.

Importing everything that a member needs takes half a second of CPU time. This process does it once.
A fork has the modules already, and accepts clients about 50 ms later. ``FD`` is a socket to the
test process, whose `ForkServerClient` sends the requests.

Each test gets a new process, so nothing remains from earlier tests, and the next member is always
started in advance. All processes exit when the test process does, even without cleanup. A forked
process runs nothing but a member, and replaces two functions of ``os``: ``posix_fallocate`` is
removed to save disk space, and ``pwrite`` is wrapped to inject disk faults.
"""

from __future__ import annotations

import gc
import json
import os
import shutil
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NoReturn

from kvorum._common.current_process import pause_gc_then_freeze

PARENT_POLL_SECONDS: Final = 1.0
"""Interval between checks that the test process still exists. Its exit usually closes the socket,
but a fork of it may hold a copy."""


def main(control: socket.socket) -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # This process ends when the tests do, and then removes its files.
        signal.signal(number, signal.SIG_IGN)
    with TemporaryDirectory(prefix="kvorum-") as directory:
        _preload_and_warm_up(directory)
        manager = _ForkedMemberManager(control)
        try:
            serve_requests(control, manager, directory, manager.delete_pending_directories)
        finally:
            manager.kill_all()


def serve_requests(
    control: socket.socket,
    handler: object,
    directory: str,
    after_response: Callable[[], None] = lambda: None,
) -> None:
    """Call the methods of ``handler`` for a `ForkServerClient`, until its process has ended."""
    _send_response(control, 0, directory)
    for (number, command, *arguments), fds in _iter_requests(control):
        try:
            _send_response(control, number, getattr(handler, command)(*arguments, *fds))
        except OSError as error:
            _send_response(control, number, None, str(error))
        after_response()


def _preload_and_warm_up(directory: str) -> None:
    """Do everything that is the same for all members."""
    if hasattr(os, "posix_fallocate"):
        # Without this function, a log only takes the space that it fills, instead of 128 MB.
        del os.posix_fallocate
    with pause_gc_then_freeze():
        from kvorum._hosting.daemon import process_setup
        from kvorum.testing import forked_member_main  # noqa: F401 - for the forks
    process_setup.prepare_process()
    warm_up(directory)


def warm_up(directory: str) -> None:
    """Run a member once, which imports and computes what each fork would otherwise repeat."""
    from kvorum import embed

    warmup_dir = Path(directory, "trial")
    ephemeral_url = "http://127.0.0.1:0"
    with embed.run(data_dir=warmup_dir, listen_client_urls=ephemeral_url, log_level="error"):
        pass
    shutil.rmtree(warmup_dir)
    assert threading.active_count() == 1, "cannot fork while other threads are running"
    gc.collect()
    # The forks share this memory until they write to it, which their garbage collectors would do
    # for every object.
    gc.freeze()


def _iter_requests(control: socket.socket) -> Iterator[tuple[list[Any], list[int]]]:
    """Yield the requests, each with the descriptors that were sent along. Ends when the tests'
    process does."""
    parent = os.getppid()
    control.settimeout(PARENT_POLL_SECONDS)
    while os.getppid() == parent:
        try:
            line, fds, _, _ = socket.recv_fds(control, 1 << 20, 3)
        except TimeoutError:
            continue
        except ConnectionError:
            return
        if not line:
            return
        yield json.loads(line), fds


def _send_response(control: socket.socket, request_id: int, value: object, error: str = "") -> None:
    control.sendall(json.dumps([request_id, value, error]).encode() + b"\n")


class _ForkedMemberManager:
    """The members, by process ID. Tests can call any public method of this class."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._running: set[int] = set()
        self._pending_deletions: list[str] = []

    def start(self, directory: str, settings: dict[str, Any], channel: int) -> int:
        """Fork a new member, which responds on ``channel``. Return its process ID."""
        os.makedirs(directory, exist_ok=True)
        pid = os.fork()
        # A process notices the end of another one when their socket is closed. This happens only
        # when all copies are closed, so each side closes those that it does not need.
        if not pid:
            self._control.close()
            _run_forked_member(directory, settings, channel)
        os.close(channel)
        self._running.add(pid)
        return pid

    def signal(self, pid: int, signum: int) -> None:
        """Send a signal, and wait until the process has stopped, continued or ended."""
        if pid not in self._running:
            return
        os.kill(pid, signum)
        has_taken_effect = {signal.SIGSTOP: os.WIFSTOPPED, signal.SIGCONT: os.WIFCONTINUED}.get(
            signal.Signals(signum), lambda _: False
        )
        while True:
            _, status = os.waitpid(pid, os.WUNTRACED | os.WCONTINUED)
            if os.WIFEXITED(status) or os.WIFSIGNALED(status):
                self._running.discard(pid)
                return
            if has_taken_effect(status):
                return

    def remove(self, directory: str) -> None:
        """Schedule a member's data for deletion. This happens after the response, so that the test
        does not wait for it."""
        self._pending_deletions.append(directory)

    def delete_pending_directories(self) -> None:
        while self._pending_deletions:
            shutil.rmtree(self._pending_deletions.pop(), ignore_errors=True)

    def kill_all(self) -> None:
        for pid in list(self._running):
            self.signal(pid, signal.SIGKILL)


def _run_forked_member(directory: str, settings: dict[str, Any], channel: int) -> NoReturn:
    """Run a member in the forked process. This never returns to the fork server's code."""
    try:
        log = os.open(f"{directory}/log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.close(log)
        from kvorum.testing.forked_member_main import run_member

        os.set_blocking(channel, True)  # gevent creates non-blocking sockets
        run_member(settings, socket.socket(fileno=channel))
    except BaseException:
        traceback.print_exc()
    finally:
        # Otherwise, this child would run the fork server's cleanup, which kills all members and
        # removes their data.
        os._exit(1)


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])))
