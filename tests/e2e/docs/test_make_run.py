"""Test what ``make run`` prints."""

from __future__ import annotations

import os
import subprocess
import sys
from itertools import takewhile
from pathlib import Path

from harness.free_ports import free_port
from harness.user_project import ROOT

COMMAND = [sys.executable, ROOT / "scripts" / "dev_server.py"]


def make_free_port_env() -> dict[str, str]:
    """Return environment variables that replace etcd's default ports with free ones."""
    client, peer = (f"127.0.0.1:{free_port()}" for _ in range(2))
    return {
        "ETCD_LISTEN_CLIENT_URLS": f"http://{client}",
        "ETCD_ADVERTISE_CLIENT_URLS": f"http://{client}",
        "ETCD_LISTEN_PEER_URLS": f"http://{peer}",
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{peer}",
        "ETCD_INITIAL_CLUSTER": f"default=http://{peer}",
        "ETCDCTL_ENDPOINTS": client,
    }


def test_log_is_only_shown_if_the_member_fails(tmp_path: Path) -> None:
    env = os.environ | make_free_port_env()
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(COMMAND, cwd=tmp_path, env=env, **output) as first:
        try:
            welcome = "".join(takewhile(lambda line: "get greeting" not in line, first.stdout))
            second = subprocess.run(COMMAND, cwd=tmp_path, env=env, check=False, **output)
        finally:
            first.terminate()
    assert f"{env['ETCD_ADVERTISE_CLIENT_URLS']}/ui/" in welcome
    assert "starting an etcd server" not in welcome
    assert (tmp_path / "kvorum.log").read_text().count("starting an etcd server") == 2
    assert (first.returncode, second.returncode) == (0, 1)
    assert "already in use" in second.stdout
