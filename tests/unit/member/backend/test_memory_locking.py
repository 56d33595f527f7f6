"""Tests for memory locking (mlock). They check how much memory the kernel reports as locked."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._member.backend.database import INITIAL_MAP_BYTES

pytestmark = pytest.mark.realtime

MLOCK_SCRIPT = """
import sys
from pathlib import Path
from kvorum._member.backend.backend import Backend
from kvorum._member.backend.mmap_control import lock_memory
lock_memory()
with open("/proc/self/status") as status:
    locked = next(int(line.split()[1]) << 10 for line in status if line.startswith("VmLck"))
backend = Backend(Path(sys.argv[1]))
with open("/proc/self/status") as status:
    later = next(int(line.split()[1]) << 10 for line in status if line.startswith("VmLck"))
backend.close()
print(locked, later)
"""
UNPRIVILEGED_SCRIPT = """
import os, resource
from kvorum._member.backend.errors import DatabaseOpenError
from kvorum._member.backend.mmap_control import lock_memory
resource.setrlimit(resource.RLIMIT_MEMLOCK, (1 << 20, 1 << 20))
if os.geteuid() == 0:
    os.setuid(65534)
try:
    lock_memory()
except DatabaseOpenError as error:
    print(error, resource.getrlimit(resource.RLIMIT_MEMLOCK)[0])
"""


def run_script(script: str, *args: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", script, *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.root
def test_current_and_future_mappings_are_locked(tmp_path: Path) -> None:
    result = run_script(MLOCK_SCRIPT, tmp_path / "db")
    if "cannot lock memory" in result.stderr:
        pytest.skip("no permission to lock memory")
    locked, locked_after_open = map(int, result.stdout.split())
    assert locked > 1 << 20
    assert locked_after_open >= locked + INITIAL_MAP_BYTES


def test_lock_failure_suggests_raising_ulimit() -> None:
    result = run_script(UNPRIVILEGED_SCRIPT)
    assert "ulimit -l unlimited" in result.stdout, result.stderr
    assert result.stdout.split()[-1] == str(1 << 20)
