"""Limit a process with cgroups, evict its files from the page cache, and count disk traffic."""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
READS_PER_SECOND: Final = 3_000
READ_BYTES_PER_SECOND: Final = 125_000_000
"""Both limits are those of a basic cloud volume, such as AWS gp3."""
SECTOR_BYTES: Final = 512
REMOVE_TIMEOUT_SECONDS: Final = 30.0
"""How long to wait for a member's helper processes to exit and leave their cgroup."""


def find_own_cgroup(controller: str) -> Path | None:
    """Return this process's version 1 cgroup, or None if we cannot create groups in it."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            group = CGROUP_ROOT / controller / path.lstrip("/")
            return group if os.access(group, os.W_OK) else None
    return None


def has_cgroups() -> bool:
    return all(map(find_own_cgroup, ("memory", "blkio")))


def find_device(path: Path) -> Path:
    """Return the sysfs directory of the device with ``path``. A tmpfs or overlay has none."""
    device = path.stat().st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()


def read_device_mib(path: Path) -> dict[str, float]:
    """Sync, and return how much all processes have read and written on the device with ``path``."""
    os.sync()
    counters = find_device(path) / "stat"
    if not counters.exists():
        return {}
    mib = [int(field) * SECTOR_BYTES / 2**20 for field in counters.read_text().split()]
    return {"read_mib": mib[2], "written_mib": mib[6]}


def drop_page_cache(directory: Path) -> None:
    """Evict all files in a directory from the page cache."""
    os.sync()
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file():
                with path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Cgroups:
    """The cgroups of one member. There are none until a limit is set."""

    def __init__(self, name: str) -> None:
        self._name = f"bench-{os.getpid()}-{name}"
        self._groups: dict[str, Path] = {}

    def limit_memory(self, mib: int) -> None:
        self._write("memory", "limit_in_bytes", str(mib << 20))

    def limit_reads(self, path: Path) -> None:
        device = find_device(path)
        disk = device.parent if (device / "partition").exists() else device
        number = (disk / "dev").read_text().strip()
        self._write("blkio", "throttle.read_iops_device", f"{number} {READS_PER_SECOND}")
        self._write("blkio", "throttle.read_bps_device", f"{number} {READ_BYTES_PER_SECOND}")

    def _write(self, controller: str, setting: str, value: str) -> None:
        parent = find_own_cgroup(controller)
        assert parent is not None
        group = self._groups[controller] = parent / self._name
        group.mkdir(exist_ok=True)
        (group / f"{controller}.{setting}").write_text(value)

    def wrap_command(self, command: Sequence[str]) -> list[str]:
        """Return a command that joins the groups, and then runs ``command`` in the same process."""
        files = (shlex.quote(str(group / "cgroup.procs")) for group in self._groups.values())
        script = "".join(f"echo $$ > {file} && " for file in files) + 'exec "$@"'
        return ["sh", "-c", script, "sh", *command]

    def add_process(self, pid: int) -> None:
        for group in self._groups.values():
            (group / "cgroup.procs").write_text(str(pid))

    def count_oom_kills(self) -> int:
        return self._sum_counters("memory", "oom_control", "oom_kill")

    def count_reads(self) -> int:
        return self._sum_counters("blkio", "throttle.io_serviced", "Read")

    def count_read_mib(self) -> float:
        return self._sum_counters("blkio", "throttle.io_service_bytes", "Read") / 2**20

    def _sum_counters(self, controller: str, file: str, label: str) -> int:
        if controller not in self._groups:
            return 0
        lines = (self._groups[controller] / f"{controller}.{file}").read_text().splitlines()
        return sum(int(words[-1]) for words in map(str.split, lines) if label in words)

    def remove(self) -> None:
        deadline = time.monotonic() + REMOVE_TIMEOUT_SECONDS
        for group in self._groups.values():
            while (group / "cgroup.procs").read_text() and time.monotonic() < deadline:
                time.sleep(0.05)
            group.rmdir()
        self._groups.clear()
