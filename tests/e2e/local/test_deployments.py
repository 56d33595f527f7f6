"""Each release has its own environment, and the old one is deleted while its member runs."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import count
from pathlib import Path

import pytest

from harness.dashboard.ui_command import run_ui
from harness.polling import HANG_SECONDS, LONG_TTL, wait_for
from kvorum import Client
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.local.releases import create_release
from tests.e2e.local.stores import OPEN, Machine, read_line
from tests.e2e.ui.test_ui_command import fetch_status
from tests.e2e.up.bad_year import run_ctl, wait_for_advice
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses

LOG = "import logging\nlogging.basicConfig(level='INFO', filename='log')\n"
APPLICATION = """
import sys
from store import db

def application(environ, start_response):
    if key := environ["QUERY_STRING"]:
        db.with_options(timeout=60).put(f"written/{key}", "", retry=True)
    start_response("200 OK" if key or db.ready else "503 Not ready", [])
    return [sys.prefix.encode()]
"""


def read_command(pid: int) -> str:
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_text()
    return ""


def test_only_an_intact_release_that_is_not_older_restarts_the_member(machine: Machine) -> None:
    directory = MemberDir(str(machine.data_dir))
    first, older, newer = (
        create_release(machine.directory / version, version)
        for version in ("1.9.0", "1.9.0rc1", "1.10.0")
    )
    machine.hold(LOG + OPEN, python=first)
    code = f"{LOG}{OPEN}lock = db.lock('lock', ttl={LONG_TTL}).acquire()\nprint()\ninput()\n"
    holder = machine.start(
        "-c", f"{code}print(bool(db.commit(when=lock)) and lock.held)", python=older
    )
    read_line(holder)
    members = machine.find_members()
    shutil.rmtree(first.parents[1])
    wait_for_advice(directory, "was deleted.*restarts once a process with Kvorum 1.9.0 or later")
    assert "It keeps serving" in (machine.directory / "log").read_text()
    run_ctl(directory, "kvorumctl put key value")
    assert machine.find_members() == members

    machine.hold(OPEN, python=newer)  # it stays idle
    wait_for(
        lambda: any(str(newer) in read_command(pid) for pid in machine.find_members()), "a restart"
    )
    assert holder.communicate("\n", HANG_SECONDS)[0] == "True\n"
    run_ctl(directory, f"kvorumctl snapshot save {machine.directory}/backup.db")
    assert "has exited" not in (machine.directory / "log").read_text()


class Site:
    """One machine. Both releases listen on its socket, as with systemd's socket activation."""

    def __init__(self, machine: Machine, name: str, call: str) -> None:
        self._machine, self._directory = machine, machine.directory / name
        self._directory.mkdir()
        self.member_dir = MemberDir(str(self._directory / "data"))
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.server: subprocess.Popen[str] | None = None
        (self._directory / "wsgi.py").write_text(APPLICATION)
        (self._directory / "store.py").write_text(f"from kvorum import embed\ndb = embed.{call}")
        (self._directory / "gunicorn.conf.py").write_text("def on_starting(_):\n    import store")

    def start(self, python: Path) -> subprocess.Popen[str] | None:
        """Return the previous server."""
        fd = self.listener.fileno()
        command = f"-m gunicorn -w 2 --timeout 180 --no-control-socket -b fd://{fd} wsgi".split()
        options = {"cwd": self._directory, "pass_fds": [fd]}
        previous, self.server = self.server, self._machine.start(*command, python=python, **options)
        return previous

    def request(self, key: str = "") -> str:
        """Return the environment that has responded; empty after an error."""
        connection = HTTPConnection(*self.listener.getsockname(), timeout=HANG_SECONDS)
        with closing(connection), suppress(OSError, HTTPException):
            connection.request("GET", f"/?{key}")
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else ""
        return ""

    def wait_until_served_by(self, python: Path) -> None:
        wait_for(lambda: self.request() == str(python.parents[1]), "the new release")


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("mode", "deployments"),
    [
        ("join", 1),
        pytest.param("local", 5, marks=pytest.mark.long),
        pytest.param("join", 5, marks=pytest.mark.long),
    ],
)
def test_gunicorn_is_deployed_with_new_environments(
    machine: Machine, mode: str, deployments: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = allocate_addresses(3)
    join = f"join({addresses}, secret={CLUSTER_SECRET!r}, data_dir='data', wait=False"
    calls = (
        [f"{join}, address={one!r})" for one in addresses] if mode == "join" else ["local('data')"]
    )
    sites = [Site(machine, f"site{number}", call) for number, call in enumerate(calls)]
    package = "autocluster" if mode == "join" else "local_store"
    acknowledged, failed, stop = [], [], threading.Event()

    def write() -> None:
        for number in count():
            if stop.wait(0.02):
                return
            is_written = sites[number % len(sites)].request(str(number))
            (acknowledged if is_written else failed).append(f"written/{number}")

    def list_members_of(python: Path) -> list[int]:
        return [pid for pid in machine.find_members(package) if str(python) in read_command(pid)]

    with ExitStack() as stack:
        python = create_release(machine.directory / "release0")
        for site in sites:
            stack.enter_context(site.listener)
            site.start(python)
        for site in sites:
            site.wait_until_served_by(python)
        monkeypatch.setenv("KVORUM_DIR", sites[0].member_dir.path)
        db = stack.enter_context(Client(timeout=HANG_SECONDS))
        members = db.cluster.members()
        (writer := threading.Thread(target=write)).start()
        stack.callback(writer.join)
        stack.callback(stop.set)
        for number in range(1, deployments + 1):
            old, python = python, create_release(machine.directory / f"release{number}")
            for site in sites:
                previous = site.start(python)
                site.wait_until_served_by(python)
                os.kill(previous.pid, signal.SIGTERM)
                assert previous.wait(HANG_SECONDS) == 0
            assert len(list_members_of(old)) == len(sites)
            shutil.rmtree(old.parents[1])
            wait_for(lambda: len(list_members_of(python)) == len(sites), "the restarts")  # noqa: B023
            for site in sites:
                site.wait_until_served_by(python)
                wait_for_advice(site.member_dir, "Writes work")
                run_ctl(site.member_dir, f"kvorumctl snapshot save {machine.directory}/backup.db")
                with run_ui("--no-browser", KVORUM_DIR=site.member_dir.path) as link:
                    assert fetch_status(link) == 200
        stop.set()
        writer.join()
        print(f"{len(acknowledged)} writes were acknowledged, and {len(failed)} have failed")
        assert {entry.key for entry in db.range(prefix="written/")}.issuperset(acknowledged)
        assert acknowledged
        assert not failed
        assert db.cluster.members() == members


def test_script_that_is_chosen_leaves_a_member_behind(machine: Machine) -> None:
    """The application that stays cannot start one itself."""
    python = create_release(machine.directory / "release")
    check = "print()\ninput()\nprint(db.with_options(timeout=30).count())"
    stays = machine.start("-c", OPEN + check, python=python)
    read_line(stays)
    old = machine.find_members()
    shutil.rmtree(python.parents[1])
    machine.run(f"{OPEN}import time\nwhile not db._supervisor._needed_until:\n    time.sleep(0.01)")
    assert machine.find_members() not in (old, [])
    assert stays.communicate("\n", 2 * HANG_SECONDS)[0] == "0\n"
