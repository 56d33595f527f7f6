"""The server on macOS. On Linux, its processes run with pretend/sitecustomize.py instead.

This directory needs only pytest and an installed Kvorum, so it also runs on a real Mac:

    python -m pytest --noconftest -o addopts= tests/e2e/macos
"""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

import pytest

import kvorum
from kvorum.client import Client

HERE: Final = Path(__file__).parent
BIN: Final = Path(sys.executable).parent
SECONDS: Final = 120


@pytest.fixture(autouse=True)
def on_a_mac(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    if sys.platform != "darwin":
        monkeypatch.setenv("PYTHONPATH", str(HERE / "pretend"), prepend=os.pathsep)
        # Compiled modules contain only the code for the platform on which they were built.
        monkeypatch.setenv("KVORUM_PLAIN", "1")


def run(program: str | Path, *arguments: str, code: int | None = 0) -> str:
    done = subprocess.run(
        [BIN / program, *arguments], capture_output=True, text=True, timeout=SECONDS, check=False
    )
    assert code in (None, done.returncode), done.stdout + done.stderr
    return done.stderr if code else done.stdout


def get(endpoint: str, path: str) -> str:
    connection = HTTPConnection(endpoint, timeout=SECONDS)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return response.read().decode()
    finally:
        connection.close()


def free_endpoint() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


def flags(endpoint: str) -> list[str]:
    return [
        "--data-dir=data",
        f"--listen-client-urls=http://{endpoint}",
        f"--advertise-client-urls=http://{endpoint}",
        "--listen-peer-urls=http://127.0.0.1:0",
    ]


@contextmanager
def member(endpoint: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a member, and kill it at the end."""
    log = Path("log")
    with log.open("wb") as file:
        process = subprocess.Popen([BIN / "kvorum", *flags(endpoint)], stderr=file)
    try:
        deadline = time.monotonic() + SECONDS
        while "ready to serve client requests" not in log.read_text():
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.02)
        yield process
    finally:
        process.kill()
        process.wait()
        print(log.read_text())


def test_a_member_and_the_tools() -> None:
    endpoint = free_endpoint()
    ctl = ("kvorumctl", f"--endpoints={endpoint}", f"--command-timeout={SECONDS}s")
    with member(endpoint), Client(endpoint, timeout=SECONDS) as db:
        with db.watch("a", after=db.revision()) as changes:
            db.put("a", "1")
            assert next(changes).key == "a"
        run(*ctl, "defrag")
        run(*ctl, "snapshot", "save", "backup.db")
        db.put("b", "2")
    run("kvorumutl", "snapshot", "restore", "backup.db", "--data-dir=restored")
    with member(endpoint) as process, Client(endpoint, timeout=SECONDS) as db:
        assert [entry.key for entry in db.range(prefix="")] == ["a", "b"]
        assert "<html" in get(endpoint, "/ui/")
        # On a busy machine, `doctor` may find problems, which changes its exit code.
        report = json.loads(run(*ctl, "doctor", "-w", "json", code=None))
        assert [one["state"] for one in report["members"]] == ["LEADER"]
        files = re.findall("^process_max_fds (.*)", get(endpoint, "/metrics"), re.MULTILINE)
        assert float(*files) > 256, "the default limit of macOS"
        process.terminate()
        process.wait(SECONDS)
    assert "Traceback" not in Path("log").read_text()


def test_the_fixtures_and_embedding() -> None:
    options = ("--noconftest", f"--config-file={os.devnull}", "-p", "no:cacheprovider")
    plugins = ("--disable-plugin-autoload", "-p", "kvorum.testing.plugin")
    run(
        sys.executable, "-m", "pytest", *options, *plugins, "--basetemp=t", str(HERE / "program.py")
    )


def test_features_of_linux_say_so() -> None:
    assert "requires Linux" in run("kvorum", *flags(free_endpoint()), "--memory-mlock", code=1)
    assert "requires Linux" in run("kvorum", "service", "install", code=1)


def test_only_one_module_syncs_files() -> None:
    """Elsewhere, fdatasync would fail on macOS, and fsync would not reach the disk."""
    package = Path(kvorum.__file__).parent
    calls = re.compile(rb"\bos\.f(data)?sync\b")
    found = [path for path in package.rglob("*.py") if calls.search(path.read_bytes())]
    assert found == [package / "common" / "directories.py"]
