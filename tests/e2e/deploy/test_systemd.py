"""Run the unit from `kvorum service`, with all of its sandboxing, under a real systemd.

systemd runs in a container that shares the host's system files.
"""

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
from tests.harness.free_ports import free_port
from tests.harness.member_process import KVORUM_BINARY, wait_for_exit_code
from tests.harness.polling import wait_for
from tests.harness.prerequisites import require_prerequisite, skip_unless
from tests.harness.user_project import ROOT

BOOT_SCRIPT: Final = """
set -eu
root=$1
mount -t tmpfs -o mode=755 tmpfs "$root"
cd "$root"
for dir in /usr $READABLE; do
    mkdir -p ".$dir"
    mount --bind "$dir" ".$dir"
    mount -o remount,bind,ro ".$dir"
done
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
mkdir -p etc/systemd/system
mkdir -p -m 700 var/lib/kvorum/data # as if root had first started the member manually
cp /etc/os-release /etc/passwd /etc/group /etc/hosts etc
cp "$UNIT" etc/systemd/system
printf '[Unit]\\nWants=kvorum.service\\n' >etc/systemd/system/default.target
exec systemd-nspawn --directory="$root" --boot --register=no --keep-unit --console=pipe
"""


class SystemdContainer:
    """A container in which systemd starts only the Kvorum service and its dependencies."""

    def __init__(self, directory: Path) -> None:
        self.url = f"http://127.0.0.1:{free_port()}"
        peer = f"http://127.0.0.1:{free_port()}"
        unit = directory / "kvorum.service"
        command = [KVORUM_BINARY, "service", "show", "--data-dir=/var/lib/kvorum/data"]
        command += [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        command += [f"--initial-cluster=default={peer}"]
        # Inherited variables would make the unit depend on an environment file.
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
        """Return the host PID of the container's systemd, or None if it has not started yet."""
        skip_unless(
            self._process.poll() is None, f"container failed: {self._log.read_text()[-300:]}"
        )
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text()
        for child in map(int, children.split()):
            with suppress(FileNotFoundError, ProcessLookupError):  # the child has just exited
                if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                    return child
        return None

    def get_service_property(self, name: str) -> str:
        """Return a property of the service, as reported by systemctl."""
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
        for cgroup in Path("/sys/fs/cgroup").glob("**/payload"):  # left by systemd-nspawn
            for directory in (
                *sorted(cgroup.glob("**/"), reverse=True),
                cgroup.with_name("supervisor"),
            ):
                with suppress(OSError):
                    directory.rmdir()


@pytest.fixture
def container(tmp_path: Path) -> Iterator[SystemdContainer]:
    require_prerequisite(
        which("systemd-nspawn") is not None, "requires the Debian package systemd-container"
    )
    skip_unless(os.geteuid() == 0, "containers require root")
    booted = SystemdContainer(tmp_path)
    yield booted
    booted.close()


def test_systemd_starts_and_restarts_sandboxed_member(container: SystemdContainer) -> None:
    ready = "active service"
    wait_for(lambda: container.get_service_property("ActiveState") == "active", ready, timeout=180)
    with Client(container.url) as db:
        db.put("greeting", "hello")
    container.kill_member()
    wait_for(lambda: container.get_service_property("NRestarts") == "1", "restart")
    wait_for(
        lambda: container.get_service_property("ActiveState") == "active",
        "active service after restart",
    )
    with Client(container.url) as db:
        assert db.get("greeting").text == "hello"
