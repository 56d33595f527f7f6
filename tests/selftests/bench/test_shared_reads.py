"""The published rows of the benchmark of shared reads run, and are added to a result file."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from bench.shared_reads.rows import DISKCACHE, ROWS
from harness.user_project import ROOT


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
@pytest.mark.timeout(300)
def test_published_rows_are_added_to_earlier_runs(tmp_path):
    path = tmp_path / "report.json"
    path.write_text(json.dumps({"runs": ["earlier"]}))
    options = ["--published", "--pairs=1", "--seconds=0.001", "--keys=100", f"--append={path}"]
    subprocess.run([sys.executable, "-m", "bench.shared_reads", *options], cwd=ROOT, check=True)
    earlier, run = json.loads(path.read_text())["runs"]
    assert earlier == "earlier"
    assert {"date", "commit", "machine"} <= run["context"].keys()
    expected = [row.name for row in ROWS if row.is_published and row.api != DISKCACHE]
    assert [row["name"] for row in run["rows"] if DISKCACHE not in row["name"]] == expected
    assert all(row["ratio"] > 0 for row in run["rows"])
