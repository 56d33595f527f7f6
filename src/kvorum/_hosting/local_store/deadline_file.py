"""Remembers across restarts when each lease ends.

The file is not part of the replicated state, and is never synced. It survives ``kill -9``, because
each line is written before its renewal is acknowledged. After a power cut, it may be outdated or
missing, but no holder is alive then. A lease that it lacks gets one more TTL.

Its first line identifies the boot. Each further line has a lease's ID, whether it was being
renewed, and its deadline on each of the `Clocks`. The last line of a lease counts.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum._common.clocks import boottime
from kvorum._common.log import get_logger
from kvorum._common.types import LeaseID
from kvorum._hosting.local_store.lease_deadlines import Clocks, Deadline

_BOOT_FILES: Final = ("/proc/sys/kernel/random/boot_id", "/proc/self/timens_offsets")

lg = get_logger()


def read_clocks() -> Clocks:
    return Clocks(time.monotonic(), boottime(), time.time())


class DeadlineFile:
    """No method raises OSError."""

    def __init__(self, run_dir: str) -> None:
        self.lines = 0
        self.has_failed = False
        """Whether the file is gone until the next `rewrite` succeeds."""
        self._path = os.path.join(run_dir, "deadlines")
        self._boot = _identify_boot()
        self._fd: int | None = None

    def is_same_boot(self, first_line: str) -> bool:
        return bool(first_line) and first_line == self._boot

    def load(self, now: Clocks) -> dict[LeaseID, tuple[float, bool]]:
        """Return how many seconds each lease has left, and whether it was being renewed."""
        try:
            boot, *lines = Path(self._path).read_text("ascii", "replace").split("\n")
        except OSError:
            return {}
        is_same_boot, found = self.is_same_boot(boot), {}
        for line in lines[:-1]:  # the last one is empty, or was cut short
            with suppress(ValueError):
                saved = _parse_line(line)
                seconds = saved.get_seconds_left(now, is_same_boot=is_same_boot)
                found[saved.lease] = seconds, saved.is_renewed
        return found

    def append(self, deadline: Deadline) -> None:
        if self._fd is not None:
            self._write(self._fd, _format_line(deadline))
            self.lines += 1

    def rewrite(self, deadlines: Iterable[Deadline]) -> None:
        """Replace the contents, and append to the new file from now on."""
        temporary, lines = f"{self._path}.part", map(_format_line, deadlines)
        self.close()
        self.lines = 0
        try:
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND
            self._fd = os.open(temporary, flags, 0o600)
            self._write(self._fd, "".join([f"{self._boot}\n", *lines]))
            if self._fd is not None:
                os.replace(temporary, self._path)
                self.has_failed = False
        except OSError as error:
            self._discard(error)

    def _write(self, fd: int, text: str) -> None:
        try:
            if os.write(fd, text.encode()) < len(text):
                raise OSError("the disk is full")
        except OSError as error:
            self._discard(error)

    def _discard(self, error: OSError) -> None:
        """Delete the file, because an outdated line would end a renewed lease early."""
        if not self.has_failed:
            lg.warn("cannot save the deadlines of leases", path=self._path, error=error)
        self.has_failed = True
        self.close()
        with suppress(OSError):
            os.unlink(self._path)

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def list_ended_leases(run_dir: str) -> list[LeaseID]:
    """Return the leases of a stopped store whose time is up. Some may have been revoked."""
    saved = DeadlineFile(run_dir).load(read_clocks())
    return [lease for lease, (seconds, _) in saved.items() if seconds <= 0]


def _format_line(deadline: Deadline) -> str:
    awake, boot, wall = deadline.at
    return f"{deadline.lease} {deadline.is_renewed:d} {awake} {boot} {wall}\n"


def _parse_line(line: str) -> Deadline:
    lease, is_renewed, awake, boot, wall = line.split()
    at = Clocks(float(awake), float(boot), float(wall))
    return Deadline(LeaseID(int(lease)), is_renewed == "1", at)


def _identify_boot() -> str:
    """Return a text that is the same whenever the clocks since the boot are; empty if the system
    does not say. A container can have its own offsets for them."""
    words = []
    for path in _BOOT_FILES:
        with suppress(OSError):
            words += Path(path).read_text().split()
        if not words:
            break
    return " ".join(words)
