"""Test ``embed.join`` in real web servers, each of which has two workers.

The tests that perform rolling deployments under load require ``--long``. Run with ``-s`` to see the
measurements.
"""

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

from harness.free_ports import find_free_port_range, free_port
from harness.polling import wait_for
from harness.prerequisites import skip_unless
from harness.simulated_hosts import BASE_ENV
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.up.writer_processes import CLUSTER_SECRET, find_child_pids, is_running, send_signal

TIMEOUT_SECONDS = 180
SERVER_ARGUMENTS = {
    "gunicorn": "-k gevent --workers 2 --timeout 180 --no-control-socket --bind 127.0.0.1:{port}"
    " webapp:create_wsgi_app()",
    "uvicorn": "--workers 2 --timeout-worker-healthcheck 180 --no-access-log --port {port}"
    " --factory webapp:create_asgi_app",
}


class WebServerWithMember:
    """A web server whose workers share one data directory, and therefore one member."""

    def __init__(self, server: str, directory: Path) -> None:
        self.address, self.port = f"127.0.0.1:{find_free_port_range(3)}", free_port()
        self.member_dir = MemberDir(str(directory / str(self.port)))
        self.log = directory / f"{self.port}.log"
        self.process: subprocess.Popen[bytes] | None = None
        arguments = SERVER_ARGUMENTS[server].format(port=self.port).split()
        self._command = [str(Path(sys.executable).with_name(server)), *arguments]

    def start(self, peers: list[WebServerWithMember]) -> None:
        settings = {"instances": [peer.address for peer in peers], "members": len(peers)}
        settings |= {
            "address": self.address,
            "secret": CLUSTER_SECRET,
            "data_dir": self.member_dir.path,
        }
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command,
                cwd=Path(__file__).parent,
                env=BASE_ENV | {"JOIN": json.dumps(settings)},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def put(self, key: str) -> int | None:
        """Write a key through the web server. Return the process ID of the worker that acknowledged
        the write, or None if it was not acknowledged."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)
        with closing(connection), suppress(OSError, http.client.HTTPException):
            connection.request("GET", key)
            response = connection.getresponse()
            return int(response.read()) if response.status == 200 else None
        return None

    def wait_ready(self) -> None:
        wait_for(lambda: self.put("/ready"), "a response", timeout=TIMEOUT_SECONDS, interval=0.2)

    def stop(self) -> None:
        assert self.process is not None
        self.process.terminate()
        assert self.process.wait(TIMEOUT_SECONDS) in (0, -signal.SIGTERM), self.log.read_text()
        self.process = None

    def count_voters(self) -> int:
        access = self.member_dir.load_access()
        assert access is not None
        with access.create_client() as db:
            return sum(
                not member.learner for member in db.with_options(timeout=60).cluster.members()
            )

    def fetch_keys(self) -> set[str]:
        access = self.member_dir.load_access()
        assert access is not None
        with access.create_client() as db:
            return {entry.key for entry in db.with_options(timeout=60).range(prefix="/")}


@pytest.fixture
def instance_factory(tmp_path: Path) -> Iterator[Callable[[str], WebServerWithMember]]:
    instances: list[WebServerWithMember] = []
    yield lambda server: instances.append(WebServerWithMember(server, tmp_path)) or instances[-1]
    for instance in instances:
        if instance.process is not None:
            with suppress(ProcessLookupError):
                os.killpg(instance.process.pid, signal.SIGKILL)  # the member then stops by itself
            instance.process.wait()


@contextmanager
def generate_write_load(instances: list[WebServerWithMember]) -> Iterator[dict[str, float]]:
    """Write continuously through all instances. Yield a dict that maps each key to the time at
    which its write was acknowledged."""
    acknowledged: dict[str, float] = {}
    stop_event = threading.Event()

    def write_until_stopped(instance: WebServerWithMember, name: str) -> None:
        for number in count():
            if instance.put(f"/{name}/{number}"):
                acknowledged[f"/{name}/{number}"] = time.monotonic()
            if stop_event.wait(0.05):
                return

    threads = [
        threading.Thread(target=write_until_stopped, args=(instance, uuid4().hex))
        for instance in instances
    ]
    for thread in threads:
        thread.start()
    try:
        yield acknowledged
    finally:
        stop_event.set()
        for thread in threads:
            thread.join()


def test_member_survives_gunicorn_binary_upgrade(
    instance_factory: Callable[[str], WebServerWithMember],
) -> None:
    """After gunicorn receives SIGUSR2, the old and new master processes run side by side, with two
    workers each."""
    instance = instance_factory("gunicorn")
    instance.start([instance])
    instance.wait_ready()
    assert instance.process is not None
    master = instance.process.pid
    old_workers = wait_for(
        lambda: len(pids := find_child_pids(master)) == 2 and pids, "two workers"
    )
    with generate_write_load([instance]) as acknowledged:
        send_signal([master], signal.SIGUSR2)
        wait_for(
            lambda: instance.put("/new") not in (None, *old_workers),
            "a new worker",
            timeout=TIMEOUT_SECONDS,
        )
        send_signal([master], signal.SIGTERM)
        wait_for(lambda: not any(map(is_running, old_workers)), "the old workers to exit")
        assert instance.put("/afterwards")
    assert set(acknowledged) <= instance.fetch_keys()
    assert "restarting" not in instance.log.read_text()
    assert "Traceback" not in instance.log.read_text()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("server", SERVER_ARGUMENTS)
def test_deployment_scales_from_three_instances_to_five_and_back(
    server: str, instance_factory: Callable[[str], WebServerWithMember], pytestconfig: pytest.Config
) -> None:
    skip_unless(pytestconfig.getoption("long"), "requires --long")

    def deploy(instances: list[WebServerWithMember], peers: list[WebServerWithMember]) -> None:
        for instance in instances:
            if instance.process is not None:
                instance.stop()
            instance.start(peers)
            instance.wait_ready()

    five = [instance_factory(server) for _ in range(5)]
    three = five[:3]
    for instance in three:
        instance.start(three)
    for instance in three:
        instance.wait_ready()
    with generate_write_load(five) as acknowledged:
        deploy([*five[3:], *three], five)
        assert five[0].count_voters() == 5
        deploy(three, three)
        for instance in five[3:]:
            instance.stop()
        assert five[0].count_voters() == 3
        deploy(three[:1], three)
    gap = max(later - earlier for earlier, later in pairwise(sorted(acknowledged.values())))
    lost = set(acknowledged) - five[0].fetch_keys()
    print(f"\n{server}: {len(acknowledged)} writes, {len(lost)} lost, longest pause {gap:.1f} s")
    assert not lost
    assert not any("Traceback" in instance.log.read_text() for instance in five)
