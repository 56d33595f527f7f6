"""Tests that reading a backup does not load the server, which would take most of the time."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.member.snap.bolt_writer import write_bolt_file

SCRIPT = "import sys; from kvorum.entry_points import kvorumutl; kvorumutl(); print(*sys.modules)"


@pytest.mark.realtime
def test_snapshot_status_imports_only_required_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)  # coverage imports some of them
    write_bolt_file(tmp_path / "db", {b"key": []})
    command = [sys.executable, "-c", SCRIPT, "snapshot", "status", str(tmp_path / "db")]
    status, modules = subprocess.check_output(command, text=True).splitlines()
    assert status.split(", ")[1:3] == ["0", "0"]
    assert not {"asyncio", "lmdb", "logging", "kvorum.member.server"} & set(modules.split())
