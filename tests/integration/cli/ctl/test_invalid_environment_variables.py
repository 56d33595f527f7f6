"""Tests that kvorumctl rejects invalid values in environment variables.

If it fell back to the defaults instead, it could send a command to the wrong cluster.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvorum.cli.ctl.main import main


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
