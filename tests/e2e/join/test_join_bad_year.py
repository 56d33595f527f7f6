"""A uvicorn application with ``embed.join`` lives through a bad year, under traffic.

The instances are listed by host name, and have Debian's hosts file. Each restart gives a machine a
new IP address, which the name server only returns after a delay.
"""

from __future__ import annotations

import http.client
import json
import secrets
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from harness.named_machines import Lan, NamedMachine
from harness.polling import wait_for
from harness.s3_server import get_s3_environment
from harness.simulated_hosts import BASE_ENV
from kvorum import AccessDenied, Unavailable, embed
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.join.moves import HOST_NAMES
from tests.e2e.up.bad_year import (
    TIMEOUT_SECONDS,
    Traffic,
    find_number,
    raise_quota_as_advised,
    recover_as_advised,
    run_ctl,
    wait_for_advice,
    wait_until_backed_up,
)
from tests.e2e.up.writer_processes import find_child_pids, is_running, send_signal

HTTP_PORT = 8000


class WebInstance:
    """One instance of `webapp`. While it runs, ``/about`` must respond."""

    def __init__(self, directory: Path, machine: NamedMachine) -> None:
        self.machine = machine
        self.member_dir = MemberDir(str(directory / machine.name))
        self.log = directory / f"{machine.name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.missed_requests = 0
        self._is_serving = False
        self._lock = threading.Lock()

    def get(self, path: str) -> http.client.HTTPResponse | None:
        """Return the response if it is a success."""
        connection = http.client.HTTPConnection("127.0.0.1", HTTP_PORT, timeout=20)
        with closing(connection), suppress(OSError, http.client.HTTPException):
            self.machine.call(connection.connect)
            connection.request("GET", path)
            response = connection.getresponse()
            return response if response.status == 200 else None
        return None

    def put(self, key: str) -> int | None:
        with self._lock:
            self.missed_requests += self._is_serving and not self.get("/about")
        response = self.get(key)
        return None if response is None else int(response.headers["revision"])

    def start(self, settings: dict[str, Any]) -> None:
        self.machine.move()
        settings = settings | {"data_dir": self.member_dir.path}
        flags = f"--no-access-log --port {HTTP_PORT} --factory webapp:create_asgi_app".split()
        with self.log.open("ab") as log:
            self.process = self.machine.call(
                subprocess.Popen,
                [sys.executable, "-m", "uvicorn", *flags],
                cwd=Path(__file__).parent,
                env=BASE_ENV | get_s3_environment() | {"JOIN": json.dumps(settings)},
                stdout=log,
                stderr=log,
            )
        wait_for(lambda: self.get("/about"), "the web server", timeout=TIMEOUT_SECONDS)
        self._is_serving = True

    def wait_ready(self) -> None:
        wait_for(lambda: self.get("/readyz"), "readiness", timeout=TIMEOUT_SECONDS, interval=0.2)

    def stop(self, signum: int = signal.SIGTERM) -> None:
        """SIGKILL also hits the member, like the loss of the machine."""
        if self.process is None:
            return
        with self._lock:
            self._is_serving = False
        members = find_child_pids(self.process.pid)
        sidecars = [pid for member in members for pid in find_child_pids(member)]
        send_signal([self.process.pid, *(members if signum == signal.SIGKILL else ())], signum)
        self.process.wait(TIMEOUT_SECONDS)
        self.process = None
        wait_for(lambda: not any(map(is_running, members + sidecars)), "the member to exit")


@pytest.fixture
def instances(tmp_path: Path, lan: Lan) -> Iterator[list[WebInstance]]:
    instances = [WebInstance(tmp_path, lan.add_machine(name)) for name in HOST_NAMES]
    yield instances
    for instance in instances:
        instance.stop(signal.SIGKILL)
        print(f"--- {instance.machine.name}\n{instance.log.read_text()}")


def lose_disks(instances: list[WebInstance], settings: dict[str, Any]) -> None:
    for instance in instances:
        instance.stop(signal.SIGKILL)
    for instance in instances:
        shutil.rmtree(instance.member_dir.path)
        instance.start(settings)


def restart_all(instances: list[WebInstance], settings: dict[str, Any]) -> None:
    for instance in instances:
        instance.stop(signal.SIGKILL)
    for instance in instances:
        instance.start(settings)
    wait_ready(instances)


def wait_ready(instances: list[WebInstance]) -> None:
    for instance in instances:
        instance.wait_ready()


def check_secret_is_rejected(secret: str, access: AdminConnectionSettings, data_dir: Path) -> None:
    with access.create_client() as db, pytest.raises(AccessDenied):
        db.get("key")
    address = "127.0.0.1:3379"
    with pytest.raises(Unavailable, match="different secret"):
        embed.join(
            [*HOST_NAMES, address], address=address, secret=secret, data_dir=data_dir, timeout=6
        )


def lose_all_disks_twice(
    instances: list[WebInstance], settings: dict[str, Any], traffic: Traffic
) -> None:
    """The second loss comes before the restored cluster has backed up any changes."""
    first = instances[0]
    backed_up = first.machine.call(wait_until_backed_up, first.member_dir, traffic)
    for _ in range(2):
        lose_disks(instances, settings)
        wait_ready(instances)
        announced = find_number(r"restored the state .*\(revision (\d+)", first.log.read_text())
        assert announced >= backed_up
        first.machine.call(traffic.check, first.member_dir, traffic.revisions_after(announced))
        backed_up = find_number(r"revisions continue at (\d+)", first.log.read_text())


@pytest.mark.timeout(900)
def test_application_survives_bad_year(
    instances: list[WebInstance], lan_bucket_url: str, tmp_path: Path
) -> None:
    first, old_secret, new_secret = instances[0], secrets.token_urlsafe(), secrets.token_urlsafe()
    local, on_first = first.member_dir, first.machine.call
    settings: dict[str, Any] = {
        "instances": HOST_NAMES,
        "secret": old_secret,
        "backup_to": lan_bucket_url,
        "restore_from": lan_bucket_url,
        "quota_backend_bytes": "8MiB",
        "wait": False,
    }

    def deploy(**changes: Any) -> None:
        settings.update(changes)
        for instance in instances:
            instance.stop()
            instance.start(settings)
            instance.wait_ready()
        on_first(traffic.check, local)

    with Traffic([instance.put for instance in instances]) as traffic:
        first.start(settings)
        on_first(wait_for_advice, local, "requires all instances in the list")
        assert not first.get("/readyz")
        for instance in instances[1:]:
            instance.start(settings)
        wait_ready(instances)
        old_access = local.load_access()
        assert old_access is not None

        deploy(fallback_secrets=[new_secret])
        deploy(secret=new_secret, fallback_secrets=[old_secret])
        deploy(fallback_secrets=[])
        on_first(check_secret_is_rejected, old_secret, old_access, tmp_path / "intruder")

        pids = [find_child_pids(one.process.pid) for one in instances if one.process]
        assert not all(first.get(f"/uploads/{number}?size=300000") for number in range(60))
        on_first(raise_quota_as_advised, local)
        on_first(traffic.check, local)
        assert pids == [find_child_pids(one.process.pid) for one in instances if one.process]
        quota = on_first(run_ctl, local, "kvorumctl config get quota-backend-bytes")

        restart_all(instances, settings)
        on_first(traffic.check, local)

        lose_disks(instances[2:], settings)
        wait_ready(instances)
        on_first(traffic.check, local)

        lose_disks(instances[1:], settings)
        reason = "have empty data directories"
        on_first(wait_for_advice, local, reason)
        wait_for(lambda: reason in first.log.read_text(), "the same reason in the log")
        assert not first.get("/readyz")
        may_lose = traffic.revisions_after(on_first(recover_as_advised, local))
        wait_ready(instances)
        on_first(traffic.check, local, may_lose)

        lose_all_disks_twice(instances, settings, traffic)
        assert on_first(run_ctl, local, "kvorumctl config get quota-backend-bytes") == quota
        assert first.put("/last")
        assert f"kvorum at {first.machine.name}:2379" in on_first(
            run_ctl, local, "kvorumctl history /last"
        )
    print(f"{len(traffic.writes)} writes, {len(traffic.given_up)} lost as announced")
    assert [instance.missed_requests for instance in instances] == [0, 0, 0]
    assert not any("Traceback" in instance.log.read_text() for instance in instances)
