"""If no endpoint responds, ``doctor`` only speaks for the cluster if it knows all members."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.free_ports import free_port
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from tests.integration.cli.ctl.etcdctl_comparison import run_kvorumctl

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize("count", [1, 2])
def test_dead_endpoints_say_nothing_about_other_members(count: int) -> None:
    endpoints = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    result = run_kvorumctl(["--endpoints", ",".join(endpoints), "doctor"], b"", {})
    output = result.out.decode()
    assert result.code == 2
    assert f"FAILING  {endpoints[0]} is not responding. Connection refused." in output
    assert "unknown  The state of the rest of the cluster is unknown." in output
    assert f"Start {endpoints[0]}" in output
    assert "majority" not in output
    assert "voting members" not in output


def test_majority_is_lost_if_all_members_in_the_file_are_dead(tmp_path: Path) -> None:
    own, *others = (f"http://127.0.0.1:{free_port()}" for _ in range(3))
    access = AdminConnectionSettings(own, "", "", members=",".join(others))
    (tmp_path / "kvorumctl.env").write_text(access.format_env_file())
    result = run_kvorumctl(["doctor"], b"", {"KVORUM_DIR": str(tmp_path)})
    assert b"The cluster has lost its majority" in result.out
