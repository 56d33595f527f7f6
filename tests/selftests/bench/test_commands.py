"""Run every command of ``bench.commands`` on tiny stores."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bench import commands

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.usefixtures("etcd37_binary")
def test_reports_a_ratio_for_each_command(tmp_path: Path) -> None:
    path, data_root = tmp_path / "report.json", tmp_path / "data"
    commands.main(["--rounds=1", "--scale=0.01", f"--json={path}", f"--data-root={data_root}"])
    results = json.loads(path.read_text())["workloads"]
    assert len(results) == sum(len(store.commands) for store in commands.STORES)
    assert all(result["ratios"]["wall_ms"] > 0 for result in results)
    assert not any(data_root.iterdir())
