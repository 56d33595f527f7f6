"""Secrets are redacted, whether they come from flags, environment variables or URLs."""

from __future__ import annotations

import io
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._common import redact
from kvorum._common.redact import REDACTED, redact_arguments, redact_setting
from kvorum._member.config import ConfigError, FlagError, ResolvedConfig, load_config
from kvorum._operations.backup.errors import ArchiveAccessError


def test_secrets_in_command_line_are_redacted() -> None:
    args = [
        *("kvorum", "--name=a", "--discovery-password=secret", "--discovery-user", "ann:secret"),
        *("-discovery-password", "--discovery-user=secret", "--data-dir", "discovery-user"),
        *("up", "--join", "kv1.10.0.0.1:2379.secret", "kv1.10.0.0.1:2379.secret"),
        "--discovery-endpoints=https://ann:secret@10.0.0.1:2379,https://10.0.0.2:2379",
    ]
    assert redact_arguments(args) == [
        *("kvorum", "--name=a", f"--discovery-password={REDACTED}", "--discovery-user", REDACTED),
        *("-discovery-password", REDACTED, "--data-dir", "discovery-user"),
        *("up", "--join", REDACTED, REDACTED),
        f"--discovery-endpoints=https://{REDACTED}@10.0.0.1:2379,https://10.0.0.2:2379",
    ]


@pytest.mark.parametrize(
    "name",
    [
        "--db-password",
        "ETCD_ROOT_PASSWORD",
        "ETCD_DISCOVERY_USER",
        "API_TOKEN",
        "user",
        "--backup-to",
    ],
)
def test_secret_settings_are_redacted(name: str) -> None:
    assert redact_setting(name, "a") == REDACTED


@pytest.mark.parametrize("name", ["--auth-token", "ETCD_INITIAL_CLUSTER_TOKEN", "key-file", "name"])
def test_public_settings_are_not_redacted(name: str) -> None:
    assert redact_setting(name, "a") == "a"


def test_secret_variables_are_not_logged() -> None:
    """A secret is kept out of the log even if its environment variable configures a container image
    rather than the server."""
    loaded = load_config([], {"ETCD_ROOT_PASSWORD": "abc123", "ETCD_DISCOVERY_PASSWORD": "abc123"})
    assert isinstance(loaded, ResolvedConfig)
    assert len(loaded.notices) >= 2
    assert "abc123" not in repr(loaded.notices)


def test_url_credentials_are_redacted_in_errors() -> None:
    with pytest.raises(FlagError, match=r"http://<hidden>@10\.0\.0\.1:2379"):
        load_config(["--listen-client-urls=http://ann:secret@10.0.0.1:2379"], {})
    assert "secret" not in str(ConfigError("https://ann:secret@10.0.0.1:2379 is not valid"))
    assert "secret" not in str(
        ArchiveAccessError("https://ann:secret@example.com/dav cannot be read")
    )


def test_short_process_status_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under QEMU, /proc/self/stat ends before the position of the command line."""
    stat = io.BytesIO(b"1 (python) R" + b" 0" * 41)
    monkeypatch.setattr(redact, "open", lambda *_: stat, raising=False)
    redact.hide_secrets_from_process_list(["--join", "kv1.a"])
    assert stat.closed


@pytest.mark.realtime
@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="requires Linux's /proc")
def test_secrets_are_hidden_from_process_list() -> None:
    script = """
import sys
from kvorum._common.redact import hide_secrets_from_process_list
hide_secrets_from_process_list([*sys.argv[1:], "--join", "not there"])
print(open("/proc/self/cmdline").read())
"""
    command = [sys.executable, "-c", script, "--join", "kv1.a", "--discovery-password=abc", "up"]
    cmdline = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert cmdline.split("\0")[3:-1] == ["--join", "xxxxx", "--discovery-password=xxx", "up"]
