"""The process around a member: signals, deaths, exit codes, what reaches standard error."""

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

from tests.harness.forked import launcher

# A server process whose member does what the test wants, so that rare moments come at once.
STAND_IN = """
import asyncio, signal, sys
from types import SimpleNamespace
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # which nohup ignores
import kvorum.commands.cli.run as run
from kvorum.commands.cli.server import main
from kvorum.member.server.errors import BadInitialCluster, StartError

class Member:
    server = SimpleNamespace(state=SimpleNamespace(cluster=None))
    server.tasks = SimpleNamespace(every=lambda *_: None)
    keeps_sidecar = False
    def __init__(self, config):
        self.died = asyncio.get_running_loop().create_future()
    async def start(self):
        {start}
    async def stop(self):
        {stop}
    async def abdicate(self):
        pass
    async def wait_fatal(self):
        return await asyncio.shield(self.died)

run.Member = Member
sys.exit(main(sys.argv[1:]))
"""


BARE = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}


class Process:
    def __init__(self, command: list[str], env: dict[str, str]) -> None:
        reading, writing = os.pipe()
        self.stderr: IO[str] = open(reading)  # noqa: SIM115 - closed with the test
        with open(writing, "wb") as errors, open(os.devnull, "wb") as out:
            self.process = launcher().start(command, env, out, errors=errors)
        self.seen: list[dict[str, Any]] = []

    def wait_for(self, msg: str) -> dict[str, Any]:
        for line in self.stderr:
            record: dict[str, Any] = json.loads(line)
            self.seen.append(record)
            if record["msg"] == msg:
                return record
        raise AssertionError(f"no {msg!r} in {self.seen}")

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def end(self) -> int:
        """The exit code; what was still unread of standard error is kept."""
        self.seen += [json.loads(line) for line in self.stderr]
        return self.process.wait()


@pytest.fixture
def processes() -> Iterator[list[Process]]:
    started: list[Process] = []
    yield started
    for process in started:
        process.process.kill()
        process.process.wait()
        process.stderr.close()


@pytest.fixture
def stand_in(processes: list[Process], tmp_path: Path) -> Any:
    def start(
        *, start: str = "pass", stop: str = "pass", flags: tuple[str, ...] = (), **env: str
    ) -> Process:
        code = STAND_IN.format(start=start, stop=stop)
        command = [sys.executable, "-c", code, f"--data-dir={tmp_path}/d", *flags]
        process = Process(command, {**BARE, **env})
        processes.append(process)
        return process

    (tmp_path / "d/member").mkdir(parents=True)  # a real start makes it
    return start


UP = "successfully notified init daemon"


@pytest.mark.parametrize(
    ("number", "name"), [(signal.SIGTERM, "terminated"), (signal.SIGINT, "interrupt")]
)
def test_a_signal_stops_cleanly_and_then_ends_the_process(
    stand_in: Any, number: signal.Signals, name: str
) -> None:
    process = stand_in(stop="run.log.get_logger().info('stopped')")
    process.wait_for(UP)
    process.send(number)
    assert process.wait_for("received signal; shutting down")["signal"] == name
    assert process.wait_for("stopped")
    assert process.end() == -number
    assert {record["level"] for record in process.seen} <= {"info", "warn"}


def test_a_second_signal_ends_it_at_once(stand_in: Any) -> None:
    process = stand_in(stop="await self.died")
    process.wait_for(UP)
    process.send(signal.SIGTERM)
    process.wait_for("received signal; shutting down")
    process.send(signal.SIGINT)
    assert process.end() == -signal.SIGINT


def test_a_signal_during_the_start_ends_it_at_once(stand_in: Any) -> None:
    process = stand_in(start="run.log.get_logger().info('starting'); await self.died")
    process.wait_for("starting")
    process.send(signal.SIGINT)
    assert process.end() == -signal.SIGINT


SURVIVED = "USR1 USR2 PIPE ALRM XCPU XFSZ VTALRM PROF WINCH IO PWR RTMAX CHLD CONT URG"
"""What a running etcd 3.5.1 takes no notice of, each of them tried."""


def test_signals_that_etcd_survives(stand_in: Any) -> None:
    process = stand_in()
    process.wait_for(UP)
    for name in SURVIVED.split():
        process.send(signal.Signals[f"SIG{name}"])
    process.send(signal.SIGTERM)
    assert process.wait_for("received signal; shutting down")
    assert process.end() == -signal.SIGTERM


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGRTMIN])
def test_signals_that_end_etcd_at_once(stand_in: Any, number: signal.Signals) -> None:
    process = stand_in()
    process.wait_for(UP)
    process.send(number)
    assert process.end() == -number
    assert "received signal; shutting down" not in {record["msg"] for record in process.seen}


@pytest.mark.parametrize(
    ("raising", "error", "is_bug"),
    [
        ("StartError('listen x: taken')", "listen x: taken", False),
        ("OSError(28, 'No space left')", "[Errno 28] No space left", False),
        ("BadInitialCluster('no name')", "no name", False),
        ("run.WALError('log', 'cut off')", "wal: log: cut off", False),
        ("ValueError('oops')", "oops", True),
    ],
)
def test_a_failed_start_is_one_fatal_line(
    stand_in: Any, raising: str, error: str, is_bug: bool
) -> None:
    process = stand_in(start=f"raise {raising}")
    assert process.end() == 1
    *_, last = process.seen
    assert (last["level"], last["msg"], last["error"]) == ("fatal", "failed to start", error)
    assert ("stacktrace" in last) == is_bug
    assert [record["level"] for record in process.seen].count("fatal") == 1


def test_nothing_but_log_lines_reaches_standard_error(stand_in: Any) -> None:
    """`wait_for` and `end` read every line as JSON."""
    start = (
        "import logging, threading, warnings; "
        "logging.getLogger('asyncio').error('slow %s', 'callback'); "
        "warnings.warn('old'); "
        "asyncio.get_running_loop().call_soon(lambda: 1 / 0); "
        "t = threading.Thread(target=lambda: [][1], name='w'); t.start(); t.join(); "
        "self.lost = asyncio.ensure_future(asyncio.sleep(0))"
    )
    process = stand_in(start=start)
    process.wait_for(UP)
    process.send(signal.SIGTERM)
    assert process.end() == -signal.SIGTERM
    by_msg = {record["msg"]: record for record in process.seen}
    assert by_msg["slow callback"]["logger"] == "asyncio"
    assert by_msg["exception in a thread"]["thread"] == "w"
    assert by_msg["exception in a thread"]["error"] == "list index out of range"
    assert any("UserWarning: old" in msg for msg in by_msg)
    assert any(record.get("error") == "division by zero" for record in process.seen)


def test_tells_the_init_daemon(stand_in: Any, tmp_path: Path) -> None:
    path = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(path)
        daemon.settimeout(20)
        process = stand_in(NOTIFY_SOCKET=path)
        assert daemon.recv(100) == b"READY=1"
        process.wait_for(UP)


def test_an_init_daemon_that_does_not_listen_is_no_reason_to_stop(
    stand_in: Any, tmp_path: Path
) -> None:
    process = stand_in(NOTIFY_SOCKET=str(tmp_path / "none"))
    process.wait_for("failed to notify systemd for readiness")
    process.send(signal.SIGTERM)
    assert process.end() == -signal.SIGTERM


def test_raises_the_limit_of_open_files(stand_in: Any) -> None:
    start = "import resource; run.log.get_logger().info('files', limit=list(" + (
        "resource.getrlimit(resource.RLIMIT_NOFILE)))"
    )
    process = stand_in(start=start)
    soft, hard = process.wait_for("files")["limit"]
    assert soft == hard
