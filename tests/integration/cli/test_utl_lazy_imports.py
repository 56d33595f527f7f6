"""Tests that commands on backups do not load the server, which would take most of their time."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._member.snap.bolt_writer import write_bolt_file

SCRIPT = """
import sys, types
from kvorum.entry_points import kvorumutl

assert kvorumutl() == 0
print(*(name for name, module in sys.modules.items() if type(module) is types.ModuleType))
"""

pytestmark = pytest.mark.realtime


@pytest.fixture
def backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)  # coverage imports some modules
    write_bolt_file(tmp_path / "db", {b"key": []})
    return tmp_path / "db"


def test_snapshot_status_imports_only_required_modules(backup: Path) -> None:
    command = [sys.executable, "-c", SCRIPT, "snapshot", "status", str(backup)]
    status, modules = subprocess.check_output(command, text=True).splitlines()
    assert status.split(", ")[1:3] == ["0", "0"]
    assert not {"asyncio", "lmdb", "logging", "kvorum._member.server"} & set(modules.split())


def test_snapshot_restore_imports_only_required_modules(backup: Path) -> None:
    command = [sys.executable, "-c", SCRIPT, "snapshot", "restore", "db", "--skip-hash-check"]
    modules = subprocess.check_output(command, text=True, cwd=backup.parent).split()
    assert (backup.parent / "default.etcd" / "member").exists()
    server = {
        "kvorum._member.config",
        "kvorum._member.backend.backend",
        "kvorum._member.mvcc.store",
    }
    assert not {"asyncio", "kvorum._operations.backup", *server} & set(modules)
