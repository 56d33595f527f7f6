"""Tests for what ``kvorum service`` takes from its terminal, and how it writes that down."""

from __future__ import annotations

import os
import random
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from harness.random_seeds import parametrize_seeds
from kvorum._cli.server import systemd_install
from kvorum._cli.server.systemd_unit import (
    SystemdUnitSettings,
    render_environment_file,
    render_unit,
)
from kvorum._hosting.provisioning.errors import SetupError

KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
NETWORK = {"HTTPS_PROXY": "http://proxy", "SSL_CERT_FILE": "/missing/ca.pem"}
PARTS = ["a", "ü", " ", "%h", "$X", "\\", '"', "'", ";", "\nUser=0", "\r", "\x1b", "\udcff"]


@parametrize_seeds(10)
def test_no_value_adds_a_line_or_a_specifier(seed: int) -> None:
    rng = random.Random(seed)
    plain = SystemdUnitSettings(["/k", "x"], ["/d"], ["/d"], 0, {"A": "x"}, {}, "/d", "/d")
    names = [line.partition("=")[0] for line in render_unit(plain, "").splitlines()]
    for _ in range(100):
        path = "/" + "".join(rng.choices(PARTS, k=3))
        as_text = [{"command": ["/k", path]}, {"variables": {"A": path}}]
        as_path = [{"writable_dirs": [path]}, {"required_paths": [path]}, {"command": [path]}]
        for change in (*as_text, *as_path, {"working_dir": path}, {"archive_dir": path}):
            if change not in as_text and (not path.isprintable() or path[-1] in " \\"):
                with pytest.raises(SetupError, match="systemd cannot use the path"):
                    render_unit(plain._replace(**change), "")
                continue
            lines = render_unit(plain._replace(**change), "").splitlines()
            assert [line.partition("=")[0] for line in lines] == names
            assert all(line.isprintable() and not line.endswith("\\") for line in lines)
            assert "%" not in "".join(lines).replace("%%", "")


@pytest.mark.parametrize("variables", [{"ETCD_A\nLD_PRELOAD": "x"}, {"ETCD_NAME": "\udcff"}])
def test_variable_that_systemd_would_misread_is_refused(variables: dict[str, str]) -> None:
    with pytest.raises(SetupError, match="cannot pass on the variable"):
        render_environment_file(variables)


@pytest.mark.parametrize(
    ("saved", "shell", "expected"),
    [
        ("", KEYS | {"AWS_BEARER_TOKEN_BEDROCK": "x", "AZURE_STORAGE_ACCOUNT_KEY": "x"}, KEYS),
        ("", KEYS | {"AWS_SESSION_TOKEN": "x"}, {}),
        ("AWS_ACCESS_KEY_ID=other\nAWS_SECRET_ACCESS_KEY=other\n", KEYS, {}),
    ],
)
@mock.patch.dict(os.environ, clear=True)
def test_service_gets_only_what_lasts_and_is_not_saved(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    saved: str,
    shell: dict[str, str],
    expected: dict[str, str],
) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "kvorum.yaml").write_text("backup-to: s3://bucket\n")
    (tmp_path / "backup.env").write_text(saved)
    os.environ.update(shell | NETWORK, KVORUM_DIR=str(tmp_path))
    monkeypatch.setattr(systemd_install, "UNIT_PATH", tmp_path / "kvorum.service")
    monkeypatch.setattr(systemd_install, "subprocess", SimpleNamespace(run=lambda *_, **__: None))
    monkeypatch.setattr(systemd_install, "find_unreadable_path", lambda *_: None)
    assert systemd_install.main(["install"]) == 0
    assert (tmp_path / "kvorum.env").read_text() == render_environment_file(NETWORK | expected)
    assert ("Did not save" in capsys.readouterr().out) == ("AWS_SESSION_TOKEN" in shell)
