"""Tests for the server process, covering signals, startup failures, exit codes and stderr
output."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import pytest

from harness.forkserver import get_fork_server
from harness.polling import HANG_SECONDS

pytestmark = pytest.mark.realtime

# This script runs the server with a fake member, so that tests can trigger rare conditions on
# demand.
FAKE_SERVER_SCRIPT = """
import asyncio, signal, sys
from types import SimpleNamespace
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # nohup may have set it to be ignored
import kvorum._hosting.daemon.member_runner as run
from kvorum._cli.server.main import main
from kvorum._member.server.errors import BadInitialClusterError, StartError

class Member:
    server = SimpleNamespace(state=SimpleNamespace(cluster=None))
    server.tasks = SimpleNamespace(call_every=lambda *_: None)
    starts_sidecar_eagerly = False
    def __init__(self, config):
        self.config = config
        self.died = asyncio.get_running_loop().create_future()
    async def start(self):
        {start}
    async def stop(self):
        {stop}
    async def step_down(self):
        pass
    async def wait_fatal(self):
        return await asyncio.shield(self.died)

run.Member = Member
sys.exit(main(sys.argv[1:]))
"""


MINIMAL_ENV = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}


class ServerProcess:
    def __init__(self, command: list[str], env: dict[str, str]) -> None:
        read_fd, write_fd = os.pipe()
        self.stderr: IO[str] = open(read_fd)  # noqa: SIM115 - closed at teardown
        with open(write_fd, "wb") as errors, open(os.devnull, "wb") as out:
            self.process = get_fork_server().spawn(command, env, out, stderr=errors)
        self.records: list[dict[str, Any]] = []

    def wait_for_log(self, msg: str) -> dict[str, Any]:
        for line in self.stderr:
            record: dict[str, Any] = json.loads(line)
            self.records.append(record)
            if record["msg"] == msg:
                return record
        raise AssertionError(f"no {msg!r} in {self.records}")

    def send_signal(self, signum: signal.Signals) -> None:
        self.process.send_signal(signum)

    def wait_for_exit(self) -> int:
        """Read the remaining log records, and return the exit code."""
        self.records += [json.loads(line) for line in self.stderr]
        return self.process.wait()


@pytest.fixture
def processes() -> Iterator[list[ServerProcess]]:
    started: list[ServerProcess] = []
    yield started
    for process in started:
        process.process.kill()
        process.process.wait()
        process.stderr.close()


@pytest.fixture
def fake_server_factory(processes: list[ServerProcess], tmp_path: Path) -> Any:
    def start_server(
        *, start: str = "pass", stop: str = "pass", flags: tuple[str, ...] = (), **env: str
    ) -> ServerProcess:
        code = FAKE_SERVER_SCRIPT.format(start=start, stop=stop)
        command = [sys.executable, "-c", code, f"--data-dir={tmp_path}/d", *flags]
        process = ServerProcess(command, {**MINIMAL_ENV, **env})
        processes.append(process)
        return process

    (tmp_path / "d/member").mkdir(parents=True)  # a real member would create this
    return start_server


READY_MESSAGE = "successfully notified init daemon"


@pytest.mark.parametrize(
    ("signum", "name"), [(signal.SIGTERM, "terminated"), (signal.SIGINT, "interrupt")]
)
def test_signal_stops_member_cleanly_and_then_exits(
    fake_server_factory: Any, signum: signal.Signals, name: str
) -> None:
    process = fake_server_factory(stop="run.log.get_logger().info('stopped')")
    process.wait_for_log(READY_MESSAGE)
    process.send_signal(signum)
    assert process.wait_for_log("received signal; shutting down")["signal"] == name
    assert process.wait_for_log("stopped")
    assert process.wait_for_exit() == -signum
    assert {record["level"] for record in process.records} <= {"info", "warn"}


def test_second_signal_exits_immediately(fake_server_factory: Any) -> None:
    process = fake_server_factory(stop="await self.died")
    process.wait_for_log(READY_MESSAGE)
    process.send_signal(signal.SIGTERM)
    process.wait_for_log("received signal; shutting down")
    process.send_signal(signal.SIGINT)
    assert process.wait_for_exit() == -signal.SIGINT


def test_signal_during_startup_exits_immediately(fake_server_factory: Any) -> None:
    process = fake_server_factory(start="run.log.get_logger().info('starting'); await self.died")
    process.wait_for_log("starting")
    process.send_signal(signal.SIGINT)
    assert process.wait_for_exit() == -signal.SIGINT


IGNORED_SIGNALS = "USR1 USR2 PIPE ALRM XCPU XFSZ VTALRM PROF WINCH IO PWR RTMAX CHLD CONT URG"
"""Signals that a running etcd ignores. Each was verified against etcd 3.5.1."""


def test_server_ignores_same_signals_as_etcd(fake_server_factory: Any) -> None:
    process = fake_server_factory()
    process.wait_for_log(READY_MESSAGE)
    for name in IGNORED_SIGNALS.split():
        process.send_signal(signal.Signals[f"SIG{name}"])
    process.send_signal(signal.SIGTERM)
    assert process.wait_for_log("received signal; shutting down")
    assert process.wait_for_exit() == -signal.SIGTERM


@pytest.mark.parametrize("signum", [signal.SIGHUP, signal.SIGRTMIN])
def test_fatal_signals_exit_immediately_like_etcd(
    fake_server_factory: Any, signum: signal.Signals
) -> None:
    process = fake_server_factory()
    process.wait_for_log(READY_MESSAGE)
    process.send_signal(signum)
    assert process.wait_for_exit() == -signum
    assert "received signal; shutting down" not in {record["msg"] for record in process.records}


@pytest.mark.parametrize(
    ("exception", "error", "is_bug"),
    [
        ("StartError('listen x: taken')", "listen x: taken", False),
        ("OSError(5, 'Failed')", "[Errno 5] Failed", False),
        ("BadInitialClusterError('no name')", "no name", False),
        ("run.WALError('log', 'cut off')", "wal: log: cut off", False),
        ("ValueError('oops')", "oops", True),
    ],
)
def test_failed_start_logs_one_fatal_line(
    fake_server_factory: Any, exception: str, error: str, is_bug: bool
) -> None:
    process = fake_server_factory(start=f"raise {exception}")
    assert process.wait_for_exit() == 1
    *_, last = process.records
    assert (last["level"], last["msg"], last["error"]) == ("fatal", "failed to start", error)
    assert ("stacktrace" in last) == is_bug
    assert [record["level"] for record in process.records].count("fatal") == 1


def test_failed_start_names_a_full_disk(fake_server_factory: Any) -> None:
    process = fake_server_factory(start="raise OSError(28, 'No space left')")
    assert process.wait_for_exit() == 1
    assert " is full ([Errno 28] No space left)" in process.records[-1]["error"]


def test_stderr_contains_only_log_records(fake_server_factory: Any) -> None:
    """The check is implicit: `wait_for_log` and `wait_for_exit` fail if they read a line that is
    not JSON."""
    start = (
        "import logging, threading, warnings; "
        "logging.getLogger('asyncio').error('slow %s', 'callback'); "
        "warnings.warn('old'); "
        "asyncio.get_running_loop().call_soon(lambda: 1 / 0); "
        "t = threading.Thread(target=lambda: [][1], name='w'); t.start(); t.join(); "
        "self.lost = asyncio.ensure_future(asyncio.sleep(0))"
    )
    process = fake_server_factory(start=start)
    process.wait_for_log(READY_MESSAGE)
    process.send_signal(signal.SIGTERM)
    assert process.wait_for_exit() == -signal.SIGTERM
    by_msg = {record["msg"]: record for record in process.records}
    assert by_msg["slow callback"]["logger"] == "asyncio"
    assert by_msg["exception in a thread"]["thread"] == "w"
    assert by_msg["exception in a thread"]["error"] == "list index out of range"
    assert any("UserWarning: old" in msg for msg in by_msg)
    assert any(record.get("error") == "division by zero" for record in process.records)


def test_server_notifies_systemd_when_ready(fake_server_factory: Any, tmp_path: Path) -> None:
    path = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(path)
        daemon.settimeout(HANG_SECONDS)
        process = fake_server_factory(NOTIFY_SOCKET=path)
        assert daemon.recv(100) == b"READY=1"
        process.wait_for_log(READY_MESSAGE)


def test_server_keeps_running_if_systemd_notification_fails(
    fake_server_factory: Any, tmp_path: Path
) -> None:
    process = fake_server_factory(NOTIFY_SOCKET=str(tmp_path / "none"))
    process.wait_for_log("failed to notify systemd for readiness")
    process.send_signal(signal.SIGTERM)
    assert process.wait_for_exit() == -signal.SIGTERM


def test_server_raises_open_file_limit(fake_server_factory: Any) -> None:
    start = "import resource; run.log.get_logger().info('files', limit=list(" + (
        "resource.getrlimit(resource.RLIMIT_NOFILE)))"
    )
    process = fake_server_factory(start=start)
    soft, hard = process.wait_for_log("files")["limit"]
    assert soft == hard
