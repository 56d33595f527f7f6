"""``embed.join`` in real web servers with two workers each, through rolling deployments under load.
The deployments require ``--long``. Run with ``-s`` to see the figures."""

from __future__ import annotations

import http.client
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path
from uuid import uuid4

import pytest

from kvorum.commands.up.home import Home
from tests.e2e.up.copies import SECRET, children_of, is_running, send
from tests.harness.machines import ENVIRONMENT
from tests.harness.need import allow
from tests.harness.ports import free_port, free_ports
from tests.harness.wait import wait_for

SECONDS = 180
COMMANDS = {
    "gunicorn": "-k gevent --workers 2 --timeout 180 --no-control-socket --bind 127.0.0.1:{port}"
    " webapp:wsgi()",
    "uvicorn": "--workers 2 --timeout-worker-healthcheck 180 --no-access-log --port {port}"
    " --factory webapp:asgi",
}


class Instance:
    """One web server, with one data directory."""

    def __init__(self, server: str, folder: Path) -> None:
        self.address, self.port = f"127.0.0.1:{free_ports(3)}", free_port()
        self.home = Home(str(folder / str(self.port)))
        self.log = folder / f"{self.port}.log"
        self.process: subprocess.Popen[bytes] | None = None
        arguments = COMMANDS[server].format(port=self.port).split()
        self._command = [str(Path(sys.executable).with_name(server)), *arguments]

    def start(self, copies: list[Instance]) -> None:
        settings = {"copies": [one.address for one in copies], "members": len(copies)}
        settings |= {"address": self.address, "secret": SECRET, "data_dir": self.home.folder}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command,
                cwd=Path(__file__).parent,
                env=ENVIRONMENT | {"JOIN": json.dumps(settings)},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def put(self, key: str) -> int | None:
        """Return the process ID of the worker if it has acknowledged the write."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)
        with closing(connection), suppress(OSError, http.client.HTTPException):
            connection.request("GET", key)
            response = connection.getresponse()
            return int(response.read()) if response.status == 200 else None
        return None

    def wait_ready(self) -> None:
        wait_for(lambda: self.put("/ready"), "a response", timeout=SECONDS, every=0.2)

    def stop(self) -> None:
        assert self.process is not None
        self.process.terminate()
        assert self.process.wait(SECONDS) in (0, -signal.SIGTERM), self.log.read_text()
        self.process = None

    def voters(self) -> int:
        access = self.home.access()
        assert access is not None
        with access.client() as db:
            return sum(not one.learner for one in db.with_options(timeout=60).cluster.members())

    def keys(self) -> set[str]:
        access = self.home.access()
        assert access is not None
        with access.client() as db:
            return {entry.key for entry in db.with_options(timeout=60).range(prefix="/")}


@pytest.fixture
def instance(tmp_path: Path) -> Iterator[Callable[[str], Instance]]:
    made: list[Instance] = []
    yield lambda server: made.append(Instance(server, tmp_path)) or made[-1]
    for one in made:
        if one.process is not None:
            with suppress(ProcessLookupError):
                os.killpg(one.process.pid, signal.SIGKILL)  # the member then stops by itself
            one.process.wait()


@contextmanager
def load(instances: list[Instance]) -> Iterator[dict[str, float]]:
    """Write through all instances. Yields when each write was acknowledged."""
    acknowledged: dict[str, float] = {}
    stopping = threading.Event()

    def write(one: Instance, name: str) -> None:
        for number in count():
            if one.put(f"/{name}/{number}"):
                acknowledged[f"/{name}/{number}"] = time.monotonic()
            if stopping.wait(0.05):
                return

    threads = [threading.Thread(target=write, args=(one, uuid4().hex)) for one in instances]
    for thread in threads:
        thread.start()
    try:
        yield acknowledged
    finally:
        stopping.set()
        for thread in threads:
            thread.join()


def test_gunicorn_upgrades_itself(instance: Callable[[str], Instance]) -> None:
    """With SIGUSR2, two masters and four workers run at the same time."""
    one = instance("gunicorn")
    one.start([one])
    one.wait_ready()
    assert one.process is not None
    master = one.process.pid
    old = wait_for(lambda: len(found := children_of(master)) == 2 and found, "two workers")
    with load([one]) as acknowledged:
        send([master], signal.SIGUSR2)
        wait_for(lambda: one.put("/new") not in (None, *old), "a new worker", timeout=SECONDS)
        send([master], signal.SIGTERM)
        wait_for(lambda: not any(map(is_running, old)), "the end of the old workers")
        assert one.put("/afterwards")
    assert set(acknowledged) <= one.keys()
    assert "restarting" not in one.log.read_text()
    assert "Traceback" not in one.log.read_text()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("server", COMMANDS)
def test_from_three_instances_to_five_and_back(
    server: str, instance: Callable[[str], Instance], pytestconfig: pytest.Config
) -> None:
    allow(pytestconfig.getoption("long"), "requires --long")

    def deploy(instances: list[Instance], copies: list[Instance]) -> None:
        for one in instances:
            if one.process is not None:
                one.stop()
            one.start(copies)
            one.wait_ready()

    five = [instance(server) for _ in range(5)]
    three = five[:3]
    for one in three:
        one.start(three)
    for one in three:
        one.wait_ready()
    with load(five) as acknowledged:
        deploy([*five[3:], *three], five)
        assert five[0].voters() == 5
        deploy(three, three)
        for one in five[3:]:
            one.stop()
        assert five[0].voters() == 3
        deploy(three[:1], three)
    gap = max(later - earlier for earlier, later in pairwise(sorted(acknowledged.values())))
    lost = set(acknowledged) - five[0].keys()
    print(f"\n{server}: {len(acknowledged)} writes, {len(lost)} lost, longest pause {gap:.1f} s")
    assert not lost
    assert not any("Traceback" in one.log.read_text() for one in five)
