"""A script that uses the client does not wait for modules that it may never need."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize(
    ("statement", "unwanted"),
    [
        ("from kvorum import Client", {"asyncio", "hashlib", "ssl"}),
        ("from kvorum.recipes import *", {"hashlib", "statistics", "kvorum._toolkit.task_queue"}),
        ("from kvorum.recipes import Counter", {"kvorum._toolkit.job_queue"}),
    ],
)
def test_slow_modules_are_not_imported(
    statement: str, unwanted: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)  # coverage imports some modules
    script = f"import sys; {statement}; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not unwanted.intersection(modules)
