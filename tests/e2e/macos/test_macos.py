"""Test the server on macOS. On Linux, fake_macos/sitecustomize.py emulates macOS.

These tests only need pytest and Kvorum to be installed, so they also run on a real Mac:

    python -m pytest --noconftest -o addopts= tests/e2e/macos
"""

from __future__ import annotations

import json
import os
import re
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

import pytest

import kvorum
from kvorum.client import Client

TEST_DIR: Final = Path(__file__).parent
BIN_DIR: Final = Path(sys.executable).parent
TIMEOUT_SECONDS: Final = 120


@pytest.fixture(autouse=True)
def macos_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    if sys.platform != "darwin":
        monkeypatch.setenv("PYTHONPATH", str(TEST_DIR / "fake_macos"), prepend=os.pathsep)
        # Disable the compiled modules. They were built on Linux, so they lack the macOS code paths.
        monkeypatch.setenv("KVORUM_NO_EXTENSIONS", "1")


def run_command(executable: str | Path, *arguments: str, exit_code: int | None = 0) -> str:
    result = subprocess.run(
        [BIN_DIR / executable, *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    assert exit_code in (None, result.returncode), result.stdout + result.stderr
    return result.stderr if exit_code else result.stdout


def http_get(endpoint: str, path: str) -> str:
    connection = HTTPConnection(endpoint, timeout=TIMEOUT_SECONDS)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return response.read().decode()
    finally:
        connection.close()


def find_free_endpoint() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


def find_free_ports() -> int:
    """Return the first of three, below those of outgoing connections."""
    while True:
        first = 20000 + secrets.randbelow(10000)
        with suppress(OSError):
            for port in range(first, first + 3):
                socket.create_server(("127.0.0.1", port)).close()
            return first


def make_member_flags(endpoint: str) -> list[str]:
    return [
        "--data-dir=data",
        f"--listen-client-urls=http://{endpoint}",
        f"--advertise-client-urls=http://{endpoint}",
        "--listen-peer-urls=http://127.0.0.1:0",
    ]


@contextmanager
def run_member(endpoint: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a member for the duration of the ``with`` block, then kill it."""
    log = Path("log")
    with log.open("wb") as file:
        process = subprocess.Popen([BIN_DIR / "kvorum", *make_member_flags(endpoint)], stderr=file)
    try:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while "ready to serve client requests" not in log.read_text():
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.02)
        yield process
    finally:
        process.kill()
        process.wait()
        print(log.read_text())


def test_member_and_cli_tools_work() -> None:
    endpoint = find_free_endpoint()
    ctl = ("kvorumctl", f"--endpoints={endpoint}", f"--command-timeout={TIMEOUT_SECONDS}s")
    with run_member(endpoint), Client(endpoint, timeout=TIMEOUT_SECONDS) as db:
        with db.watch("a", after=db.revision()) as changes:
            db.put("a", "1")
            assert next(changes).key == "a"
        run_command(*ctl, "defrag")
        run_command(*ctl, "snapshot", "save", "backup.db")
        db.put("b", "2")
    run_command("kvorumutl", "snapshot", "restore", "backup.db", "--data-dir=restored")
    with run_member(endpoint) as process, Client(endpoint, timeout=TIMEOUT_SECONDS) as db:
        assert [entry.key for entry in db.range(prefix="")] == ["a", "b"]
        assert "<html" in http_get(endpoint, "/ui/")
        # Ignore the exit code, because `doctor` may report problems when the machine is busy.
        report = json.loads(run_command(*ctl, "doctor", "-w", "json", exit_code=None))
        assert [member["state"] for member in report["members"]] == ["LEADER"]
        max_fds = re.findall("^process_max_fds (.*)", http_get(endpoint, "/metrics"), re.MULTILINE)
        assert float(*max_fds) > 256, "the default macOS limit was not raised"
        process.terminate()
        process.wait(TIMEOUT_SECONDS)
    assert "Traceback" not in Path("log").read_text()


def test_pytest_fixtures_and_embedding_work() -> None:
    options = ("--noconftest", f"--config-file={os.devnull}", "-p", "no:cacheprovider")
    plugins = ("--disable-plugin-autoload", "-p", "kvorum.testing.pytest_plugin")
    run_command(
        sys.executable,
        "-m",
        "pytest",
        *options,
        *plugins,
        "--basetemp=t",
        str(TEST_DIR / "application_tests.py"),
    )


@pytest.mark.parametrize("mode", ["local", "join"])
def test_processes_share_a_directory_with_a_long_path(mode: str) -> None:
    arguments = f"data_dir='{'x' * 120}/data', timeout={TIMEOUT_SECONDS}"
    if mode == "join":
        address, secret = f"127.0.0.1:{find_free_ports()}", secrets.token_hex()
        arguments += f", instances={address!r}, members=1, secret={secret!r}"
    start = f"from kvorum import embed\ndb = embed.{mode}({arguments})\n"
    hold = f"{start}db.put('key', 'shared')\ndb.lock('lock', ttl=600).acquire()\nprint()\ninput()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", hold], **pipes) as holder:
        try:
            assert holder.stdout.readline()
            assert (
                run_command(sys.executable, "-c", f"{start}print(db.get('key').text)") == "shared\n"
            )
        finally:
            holder.kill()
    locked = run_command(sys.executable, "-c", f"{start}print(db.lock('lock').locked())")
    assert locked == f"{mode == 'join'}\n"  # only a local store knows that its holder has died


def test_linux_only_features_report_clear_errors() -> None:
    assert "requires Linux" in run_command(
        "kvorum", *make_member_flags(find_free_endpoint()), "--memory-mlock", exit_code=1
    )
    assert "requires Linux" in run_command("kvorum", "service", "install", exit_code=1)


def test_only_one_module_syncs_files() -> None:
    """Calling fsync or fdatasync directly is not portable: macOS has no fdatasync, and its fsync
    does not flush the drive's cache."""
    package = Path(kvorum.__file__).parent
    sync_call = re.compile(rb"\bos\.f(data)?sync\b")
    modules = [path for path in package.rglob("*.py") if sync_call.search(path.read_bytes())]
    assert modules == [package / "_common" / "fsync.py"]
