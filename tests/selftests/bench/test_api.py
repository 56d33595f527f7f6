"""Each feature of the comparison with redis-py runs, and checks its results."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from bench.api.features import GROUPS
from bench.api.worker import link_socket
from harness.user_project import ROOT
from kvorum import Client, embed
from kvorum.client.internal import get_view


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
@pytest.mark.timeout(300)
def test_all_features_run_on_both_stores(tmp_path):
    options = ["--rounds=1", "--seconds=0", "--scale=0.05", f"--append={tmp_path}/report.json"]
    subprocess.run([sys.executable, "-m", "bench.api", *options], cwd=ROOT, check=True)
    (run,) = json.loads((tmp_path / "report.json").read_text())["runs"]
    expected = [(group, one.name) for group, features in GROUPS.items() for one in features]
    assert [(row["group"], row["name"]) for row in run["rows"]] == expected
    assert all(row["ratio"] > 0 for row in run["rows"])


@pytest.mark.slow
def test_client_of_the_get_rows_has_no_shared_memory(tmp_path):
    with embed.local(tmp_path / "data") as db, Client(link_socket(tmp_path / "data")) as reader:
        db.put("key", "value")
        assert [reader.get("key").text for _ in range(3)] == ["value"] * 3
        assert get_view(db).session.may_share
        assert not get_view(reader).session.may_share
