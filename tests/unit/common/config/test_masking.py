"""Secrets are not shown, whatever they are given as."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.common.config import ConfigError, FlagError, Resolved, load
from kvorum.common.masking import HIDDEN, masked, masked_arguments
from kvorum.sidecar.backup.errors import ArchiveError


def test_command_lines() -> None:
    given = [
        *("kvorum", "--name=a", "--discovery-password=secret", "--discovery-user", "ann:secret"),
        *("-discovery-password", "--discovery-user=secret", "--data-dir", "discovery-user"),
        *("up", "--join", "kv1.10.0.0.1:2379.secret", "kv1.10.0.0.1:2379.secret"),
        "--discovery-endpoints=https://ann:secret@10.0.0.1:2379,https://10.0.0.2:2379",
    ]
    assert masked_arguments(given) == [
        *("kvorum", "--name=a", f"--discovery-password={HIDDEN}", "--discovery-user", HIDDEN),
        *("-discovery-password", HIDDEN, "--data-dir", "discovery-user"),
        *("up", "--join", HIDDEN, HIDDEN),
        f"--discovery-endpoints=https://{HIDDEN}@10.0.0.1:2379,https://10.0.0.2:2379",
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
def test_secret_names(name: str) -> None:
    assert masked(name, "a") == HIDDEN


@pytest.mark.parametrize("name", ["--auth-token", "ETCD_INITIAL_CLUSTER_TOKEN", "key-file", "name"])
def test_public_names(name: str) -> None:
    assert masked(name, "a") == "a"


def test_variables_in_the_log() -> None:
    """Those that a container image reads, too."""
    loaded = load([], {"ETCD_ROOT_PASSWORD": "abc123", "ETCD_DISCOVERY_PASSWORD": "abc123"})
    assert isinstance(loaded, Resolved)
    assert len(loaded.notices) >= 2
    assert "abc123" not in repr(loaded.notices)


def test_urls_in_errors() -> None:
    with pytest.raises(FlagError, match=r"http://<hidden>@10\.0\.0\.1:2379"):
        load(["--listen-client-urls=http://ann:secret@10.0.0.1:2379"], {})
    assert "secret" not in str(ConfigError("https://ann:secret@10.0.0.1:2379 is not valid"))
    assert "secret" not in str(ArchiveError("https://ann:secret@example.com/dav cannot be read"))


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="only Linux says where they are")
def test_the_process_list() -> None:
    program = """
import sys
from kvorum.common.masking import hide_from_process_list
hide_from_process_list([*sys.argv[1:], "--join", "not there"])
print(open("/proc/self/cmdline").read())
"""
    command = [sys.executable, "-c", program, "--join", "kv1.a", "--discovery-password=abc", "up"]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert shown.split("\0")[3:-1] == ["--join", "xxxxx", "--discovery-password=xxx", "up"]
