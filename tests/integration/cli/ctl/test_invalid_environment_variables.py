"""Tests that kvorumctl rejects invalid values in environment variables.

If it fell back to the defaults instead, it could send a command to the wrong cluster.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvorum._cli.ctl.main import main


@pytest.fixture(autouse=True)
def empty_kvorum_dir(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [name for name in os.environ if name.startswith("ETCDCTL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("KVORUM_DIR", str(tmp_path))


@pytest.mark.parametrize("flags", [[], ["--cacert=ca.pem"], ["--user=ada:secret"]])
def test_kvorum_dir_without_member_is_rejected(
    flags: list[str], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main([*flags, "del", "precious"]) == 128
    assert f"KVORUM_DIR is set, but {tmp_path} has no kvorumctl.env" in capfd.readouterr().err


def test_offline_commands_still_work() -> None:
    assert main(["version"]) == main(["help"]) == main(["options"]) == 0


def test_invalid_variable_value_is_rejected(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ETCDCTL_INSECURE_TRANSPORT", "no")
    assert main(["get", "key"]) == 128
    assert "ETCDCTL_INSECURE_TRANSPORT cannot be used" in capfd.readouterr().err


@pytest.mark.parametrize("is_same", [True, False])
def test_endpoints_of_another_cluster_than_kvorum_dir_are_rejected(
    is_same: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    ours, other = f"unix://{tmp_path}/ours", f"unix://{tmp_path}/other"
    (tmp_path / "kvorumctl.env").write_text(f"ETCDCTL_ENDPOINTS={ours}\n")
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", ours if is_same else other)
    assert main(["del"]) == 128
    expected = "del command needs" if is_same else "unset one of the two variables"
    assert expected in capfd.readouterr().err
