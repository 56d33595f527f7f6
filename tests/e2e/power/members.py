"""Members on disks that can lose their power."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Sequence
from contextlib import suppress
from unittest import mock

from harness.free_ports import find_free_port_range
from harness.member_process import KVORUM_BINARY
from harness.polling import HANG_SECONDS, WaitTimeoutError, wait_for
from kvorum import Client, Error
from tests.e2e.power.disk import Disk

SECRET = os.urandom(16).hex()


class Member:
    """A command that keeps its files in ``directory``. By default, it is the plain server, alone in
    its cluster. ``log_path`` does not lose power."""

    def __init__(self, disk: Disk, *flags: str) -> None:
        self.disk, self.name, self.directory = disk, disk.path.name, disk.path / "data"
        self.port, self.log_path = find_free_port_range(3), disk.path.with_suffix(".log")
        self.address, self.peer_url = f"127.0.0.1:{self.port}", f"http://127.0.0.1:{self.port + 1}"
        self.identity = [
            f"--name={self.name}",
            f"--data-dir={self.directory}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster={self.name}={self.peer_url}",
        ]
        self.command: list[object] = [
            KVORUM_BINARY,
            *self.identity,
            f"--listen-client-urls=http://{self.address}",
            f"--advertise-client-urls=http://{self.address}",
            f"--listen-peer-urls={self.peer_url}",
            *flags,
        ]
        self.env: dict[str, str] = {}
        self._is_managed = False
        self._log_start = 0

    def use_up(self, *flags: str) -> Member:
        self._is_managed = True
        self.command = [KVORUM_BINARY, "up", f"--data-dir={self.directory}", f"--name={self.name}"]
        self.command += [f"--listen={self.address}", f"--advertise={self.address}", *flags]
        return self

    def use_local(self) -> Member:
        return self._use_application(f"local('{self.directory}')")

    def use_join(self, members: Sequence[Member]) -> Member:
        addresses = [member.address for member in members]
        options = f"secret='{SECRET}', data_dir='{self.directory}', address='{self.address}'"
        return self._use_application(f"join({addresses}, members={len(members)}, {options})")

    def _use_application(self, call: str) -> Member:
        self._is_managed = True
        program = f"import signal; from kvorum import embed; db = embed.{call}; signal.pause()"
        self.command = [sys.executable, "-c", program]
        return self

    def start(self) -> Member:
        self._log_start = 0
        with suppress(OSError):
            self._log_start = (self.directory / "kvorum.log").stat().st_size
        with self.log_path.open("w") as log:
            self.process = self.disk.run(
                *self.command, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        return self

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(HANG_SECONDS)
        wait_for(lambda: not self.disk.list_processes(), f"exit of {self.name}")

    @property
    def has_exited(self) -> bool:
        return self.process.poll() is not None

    def connect(self, timeout: float = HANG_SECONDS) -> Client:
        if not self._is_managed:
            return Client(self.address, timeout=timeout)
        with mock.patch.dict(os.environ, KVORUM_DIR=str(self.directory)):
            return Client(timeout=timeout)

    def run_ctl(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        where = {"KVORUM_DIR": str(self.directory)}
        where = where if self._is_managed else {"ETCDCTL_ENDPOINTS": self.address}
        command = [f"{KVORUM_BINARY}ctl", "--command-timeout=60s", *map(str, arguments)]
        return subprocess.run(command, env=os.environ | where, capture_output=True, text=True)

    def fetch(self, path: str) -> str:
        with urllib.request.urlopen(f"http://{self.address}{path}", timeout=5) as response:
            return response.read().decode()

    def serves(self) -> bool:
        """Wait until it accepts a write. Return false if it exits or hangs instead."""
        with suppress(WaitTimeoutError):
            wait_for(lambda: self.has_exited or self._try_write(), "a write", timeout=120)
            return not self.has_exited
        return False

    def _try_write(self) -> bool:
        with suppress(OSError, ValueError, Error):
            if self.address in str(self.command):  # a learner's settings name other members
                socket.create_connection(("127.0.0.1", self.port), 5).close()
            if self._is_managed or "true" in self.fetch("/health"):
                with self.connect(5) as db:
                    return bool(db.put("probe", ""))
        return False

    def list_warnings(self) -> list[str]:
        """Return the warnings and errors since the last start, and any plain text."""
        text, warnings = self.log_path.read_text(errors="replace"), []
        with suppress(OSError):
            log = (self.directory / "kvorum.log").read_bytes()
            text += log[self._log_start :].decode(errors="replace")
        for line in text.splitlines():
            try:
                entry = json.loads(line)
                if entry["level"] not in ("info", "debug"):
                    warnings.append(f"{entry['msg']}: {entry.get('error', '')}".strip(": "))
            except (ValueError, KeyError, TypeError):
                warnings.append(line)
        return warnings

    def describe(self) -> str:
        lines = [line[:500] for line in self.list_warnings() if "single port" not in line]
        return f"{self.name} has the exit code {self.process.poll()}: {' | '.join(lines[-2:])}"


def form_cluster(members: list[Member]) -> list[Member]:
    urls = ",".join(f"{member.name}={member.peer_url}" for member in members)
    for member in members:
        member.command.append(f"--initial-cluster={urls}")
    return members


def start_all(*members: Member) -> None:
    for member in members:
        member.start()
    for member in members:
        assert member.serves(), f"no start, even without a fault: {member.describe()}"


def sort_leader_first(members: Sequence[Member]) -> list[Member]:
    return sorted(members, key=lambda m: "\netcd_server_is_leader 1" not in m.fetch("/metrics"))
