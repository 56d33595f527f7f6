"""Tests that LMDB's large and mostly unused buffers take no memory."""

from __future__ import annotations

import platform
import subprocess
import sys
from pathlib import Path

import pytest

_REOPEN_SCRIPT = """
import sys
from kvorum._common.current_process import read_anonymous_memory_bytes
from kvorum._common.tuning import tune_malloc
from kvorum._member.backend.lmdb_engine import open_lmdb

tune_malloc()
before = read_anonymous_memory_bytes()
for _ in range(3):
    open_lmdb(sys.argv[1]).close()
print(read_anonymous_memory_bytes() - before)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other libraries are not tuned")
def test_opening_a_file_again_takes_little_memory(tmp_path: Path) -> None:
    command = [sys.executable, "-c", _REOPEN_SCRIPT, str(tmp_path / "file.mdb")]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert int(result.stdout) < 1 << 20
