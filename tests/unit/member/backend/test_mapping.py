"""Memory that is locked, seen by the system."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.member.backend.database import MAP_SIZE

LOCKS = """
import sys
from pathlib import Path
from kvorum.member.backend.backend import Backend
from kvorum.member.backend.mapping import lock_memory
lock_memory()
with open("/proc/self/status") as status:
    locked = next(int(line.split()[1]) << 10 for line in status if line.startswith("VmLck"))
backend = Backend(Path(sys.argv[1]))
with open("/proc/self/status") as status:
    later = next(int(line.split()[1]) << 10 for line in status if line.startswith("VmLck"))
backend.close()
print(locked, later)
"""
MAY_NOT = """
import os, resource
from kvorum.member.backend.errors import OpenError
from kvorum.member.backend.mapping import lock_memory
resource.setrlimit(resource.RLIMIT_MEMLOCK, (1 << 20, 1 << 20))
if os.geteuid() == 0:
    os.setuid(65534)
try:
    lock_memory()
except OpenError as error:
    print(error, resource.getrlimit(resource.RLIMIT_MEMLOCK)[0])
"""


def run(program: str, *args: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", program, *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.root
def test_all_memory_is_locked_and_what_is_mapped_later(tmp_path: Path) -> None:
    done = run(LOCKS, tmp_path / "db")
    if "cannot lock memory" in done.stderr:
        pytest.skip("the tests may not lock memory")
    locked, later = map(int, done.stdout.split())
    assert locked > 1 << 20
    assert later >= locked + MAP_SIZE


def test_who_may_not_is_told_what_to_mend() -> None:
    done = run(MAY_NOT)
    assert "ulimit -l unlimited" in done.stdout, done.stderr
    assert done.stdout.split()[-1] == str(1 << 20)
