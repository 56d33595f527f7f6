"""A systemd of the test's own, in a container of this machine's system, runs a member by the unit
that `kvorum service` writes: with all its limits."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from shutil import which
from typing import Final

import pytest

from kvorum.client import Client
from tests.harness.member import OURS, ended
from tests.harness.need import allow, need
from tests.harness.ports import free_port
from tests.harness.project import ROOT
from tests.harness.wait import wait_for

BOOT: Final = """
set -eu
root=$1
mount -t tmpfs -o mode=755 tmpfs "$root"
cd "$root"
for folder in /usr $READABLE; do
    mkdir -p ".$folder"
    mount --bind "$folder" ".$folder"
    mount -o remount,bind,ro ".$folder"
done
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
mkdir -p etc/systemd/system
mkdir -p -m 700 var/lib/kvorum/data # as root leaves it, who began the member by hand
cp /etc/os-release /etc/passwd /etc/group /etc/hosts etc
cp "$UNIT" etc/systemd/system
printf '[Unit]\\nWants=kvorum.service\\n' >etc/systemd/system/default.target
exec systemd-nspawn --directory="$root" --boot --register=no --keep-unit --console=pipe
"""


class Machine:
    """One whose systemd starts the member, and nothing else that it need not."""

    def __init__(self, folder: Path) -> None:
        self.url = f"http://127.0.0.1:{free_port()}"
        peer = f"http://127.0.0.1:{free_port()}"
        unit = folder / "kvorum.service"
        command = [OURS, "service", "show", "--data-dir=/var/lib/kvorum/data"]
        command += [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        command += [f"--initial-cluster=default={peer}"]
        # The unit would also need a file with the variables of this terminal.
        clean = {"PATH": os.environ["PATH"]}
        unit.write_bytes(subprocess.run(command, env=clean, capture_output=True, check=True).stdout)
        readable = f"{sys.base_prefix} {ROOT}"
        root = folder / "root"
        root.mkdir()
        self._log = folder / "log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                ["unshare", "--mount", "sh", "-c", BOOT, "sh", root],
                env=os.environ | {"UNIT": str(unit), "READABLE": readable},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            self._systemd = wait_for(self._first, "systemd")
        except BaseException:
            self._process.kill()
            raise

    def _first(self) -> int | None:
        """Process 1 of the container, as it is known outside."""
        allow(self._process.poll() is None, f"no container starts: {self._log.read_text()[-300:]}")
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text()
        for child in map(int, children.split()):
            with suppress(FileNotFoundError, ProcessLookupError):  # a helper that has just ended
                if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                    return child
        return None

    def show(self, what: str) -> str:
        """A property of the service, as systemctl has it."""
        return self._inside("systemctl", "show", "--value", f"--property={what}", "kvorum").strip()

    def kill_member(self) -> None:
        self._inside("kill", "-KILL", self.show("MainPID"))

    def _inside(self, program: str, *words: str) -> str:
        enter = ["nsenter", f"--target={self._systemd}", "--mount", "--pid", "--root", "--wd"]
        command = [*enter, f"/usr/bin/{program}", *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def close(self) -> None:
        os.kill(self._systemd, signal.SIGKILL)
        ended(self._process, 60)
        for group in Path("/sys/fs/cgroup").glob("**/payload"):  # systemd-nspawn leaves them
            for folder in (*sorted(group.glob("**/"), reverse=True), group.with_name("supervisor")):
                with suppress(OSError):
                    folder.rmdir()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    need(which("systemd-nspawn") is not None, "no systemd-nspawn: Debian's systemd-container")
    allow(os.geteuid() == 0, "containers want root")
    made = Machine(tmp_path)
    yield made
    made.close()


def test_systemd_runs_a_member_within_its_limits(machine: Machine) -> None:
    ready = "a service that says it is ready"
    wait_for(lambda: machine.show("ActiveState") == "active", ready, timeout=180)
    with Client(machine.url) as db:
        db.put("greeting", "hello")
    machine.kill_member()
    wait_for(lambda: machine.show("NRestarts") == "1", "another start")
    wait_for(lambda: machine.show("ActiveState") == "active", "a service that is ready again")
    with Client(machine.url) as db:
        assert db.get("greeting").text == "hello"
