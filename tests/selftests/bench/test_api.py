"""Each feature of the comparison with redis-py runs, and checks its results."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from bench.api.features import FURTHER, HEADLINE
from tests.harness.user_project import ROOT


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
@pytest.mark.timeout(300)
def test_all_features_run_on_both_stores(tmp_path):
    options = ["--rounds=1", "--seconds=0", "--scale=0.05", f"--json={tmp_path}/report.json"]
    subprocess.run([sys.executable, "-m", "bench.api", *options], cwd=ROOT, check=True)
    features = json.loads((tmp_path / "report.json").read_text())["features"]
    assert [one["name"] for one in features] == [one.name for one in HEADLINE + FURTHER]
    assert all(one[side]["wall"] > 0 for one in features for side in ("kvorum_us", "peer_us"))
