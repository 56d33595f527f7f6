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
from tests.harness.member import KVORUM_BINARY, wait_for_exit_code
from tests.harness.need import require_prerequisite, skip_unless
from tests.harness.ports import free_port
from tests.harness.project import ROOT
from tests.harness.wait import wait_for

BOOT_SCRIPT: Final = """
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


class SystemdContainer:
    """One whose systemd starts the member, and nothing else that it need not."""

    def __init__(self, directory: Path) -> None:
        self.url = f"http://127.0.0.1:{free_port()}"
        peer = f"http://127.0.0.1:{free_port()}"
        unit = directory / "kvorum.service"
        command = [KVORUM_BINARY, "service", "show", "--data-dir=/var/lib/kvorum/data"]
        command += [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        command += [f"--initial-cluster=default={peer}"]
        # The unit would also need a file with the variables of this terminal.
        clean_env = {"PATH": os.environ["PATH"]}
        unit.write_bytes(
            subprocess.run(command, env=clean_env, capture_output=True, check=True).stdout
        )
        readable = f"{sys.base_prefix} {ROOT}"
        root = directory / "root"
        root.mkdir()
        self._log = directory / "log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                ["unshare", "--mount", "sh", "-c", BOOT_SCRIPT, "sh", root],
                env=os.environ | {"UNIT": str(unit), "READABLE": readable},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            self._systemd_pid = wait_for(self._find_systemd_pid, "systemd")
        except BaseException:
            self._process.kill()
            raise

    def _find_systemd_pid(self) -> int | None:
        """Process 1 of the container, as it is known outside."""
        skip_unless(
            self._process.poll() is None, f"no container starts: {self._log.read_text()[-300:]}"
        )
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text()
        for child in map(int, children.split()):
            with suppress(FileNotFoundError, ProcessLookupError):  # a helper that has just ended
                if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                    return child
        return None

    def get_service_property(self, name: str) -> str:
        """A property of the service, as systemctl has it."""
        return self._run_command(
            "systemctl", "show", "--value", f"--property={name}", "kvorum"
        ).strip()

    def kill_member(self) -> None:
        self._run_command("kill", "-KILL", self.get_service_property("MainPID"))

    def _run_command(self, executable: str, *args: str) -> str:
        nsenter = ["nsenter", f"--target={self._systemd_pid}", "--mount", "--pid", "--root", "--wd"]
        command = [*nsenter, f"/usr/bin/{executable}", *args]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def close(self) -> None:
        os.kill(self._systemd_pid, signal.SIGKILL)
        wait_for_exit_code(self._process, 60)
        for cgroup in Path("/sys/fs/cgroup").glob("**/payload"):  # systemd-nspawn leaves them
            for directory in (
                *sorted(cgroup.glob("**/"), reverse=True),
                cgroup.with_name("supervisor"),
            ):
                with suppress(OSError):
                    directory.rmdir()


@pytest.fixture
def container(tmp_path: Path) -> Iterator[SystemdContainer]:
    require_prerequisite(
        which("systemd-nspawn") is not None, "no systemd-nspawn: Debian's systemd-container"
    )
    skip_unless(os.geteuid() == 0, "containers want root")
    booted = SystemdContainer(tmp_path)
    yield booted
    booted.close()


def test_systemd_starts_and_restarts_sandboxed_member(container: SystemdContainer) -> None:
    ready = "a service that says it is ready"
    wait_for(lambda: container.get_service_property("ActiveState") == "active", ready, timeout=180)
    with Client(container.url) as db:
        db.put("greeting", "hello")
    container.kill_member()
    wait_for(lambda: container.get_service_property("NRestarts") == "1", "another start")
    wait_for(
        lambda: container.get_service_property("ActiveState") == "active",
        "a service that is ready again",
    )
    with Client(container.url) as db:
        assert db.get("greeting").text == "hello"
