"""Test deploy/cluster.sh, using a network namespace to simulate each host.

ssh and systemctl are replaced with fake scripts. The fake ssh enters the host's namespace, and the
fake systemctl runs the unit's command without any sandboxing.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from harness.member_process import KVORUM_BINARY
from harness.network_namespaces import (
    NamespaceNetwork,
    get_netns_skip_reason,
    make_netns_command,
)
from harness.prerequisites import require_prerequisite
from harness.user_project import ROOT
from kvorum._cli.server.systemd_install import find_not_world_readable

CLUSTER_SCRIPT: Final = ROOT / "deploy" / "cluster.sh"

FAKE_SSH: Final = """#!/bin/sh
machine=${1#root@}; shift
export KVORUM_DIR="$MACHINES/$machine"
exec ip netns exec "$machine" unshare --mount sh "$MACHINES/enter" "$@"
"""

ENTER_SCRIPT: Final = """
mount -t tmpfs tmpfs /etc/systemd/system
if [ -n "$CLOSED" ]; then # the service needs an interpreter that all users can read
    mkdir -p "$KVORUM_DIR-python"
    mount --bind "$PYTHON" "$KVORUM_DIR-python"
    mount -t tmpfs -o mode=755 tmpfs "$CLOSED"
    mkdir -p "$PYTHON"
    mount --bind "$KVORUM_DIR-python" "$PYTHON"
fi
exec "$@"
"""

FAKE_SYSTEMCTL: Final = """#!/bin/sh
case $1 in
is-active) test -e "$KVORUM_DIR.pid" ;;
enable)
    $(sed -n 's/^ExecStart=//p' /etc/systemd/system/kvorum.service) >"$KVORUM_DIR.log" 2>&1 &
    echo $! >"$KVORUM_DIR.pid"
    ;;
esac
"""


class FakeSSHHosts:
    """Hosts that the fake ssh can reach. Each is named after its network namespace."""

    def __init__(self, directory: Path, network: NamespaceNetwork) -> None:
        self.names = [host.namespace for host in network.hosts]
        self._directory = directory
        for name, text in {
            "ssh": FAKE_SSH,
            "systemctl": FAKE_SYSTEMCTL,
            "enter": ENTER_SCRIPT,
        }.items():
            (directory / name).write_text(text)
            (directory / name).chmod(0o755)
        for name in self.names:  # add a default route, as a real host would have
            route = ["ip", "route", "add", "default", "dev", "peers"]
            subprocess.run(make_netns_command(name, route), check=True)
        self._env = os.environ | {
            "PATH": f"{directory}:{KVORUM_BINARY.parent}:{os.environ['PATH']}",
            "MACHINES": str(directory),
            "PYTHON": sys.base_prefix,
            "CLOSED": str(find_not_world_readable([Path(sys.executable).resolve()]) or ""),
        }

    def run(self, *command: str | Path) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            command, env=self._env, capture_output=True, text=True, check=False, timeout=300
        )
        assert result.returncode == 0, result.stderr
        return result

    def close(self) -> None:
        for file in self._directory.glob("*.pid"):
            os.kill(int(file.read_text()), signal.SIGKILL)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[FakeSSHHosts]:
    require_prerequisite(not get_netns_skip_reason(), get_netns_skip_reason())
    network = NamespaceNetwork(3)
    fake_hosts = FakeSSHHosts(tmp_path, network)
    yield fake_hosts
    fake_hosts.close()
    network.close()


def test_script_creates_and_extends_cluster_over_ssh(hosts: FakeSSHHosts) -> None:
    *first_two, last = hosts.names
    stderr = hosts.run("sh", CLUSTER_SCRIPT, *first_two).stderr
    assert "password" in stderr
    assert "kv1." not in stderr  # join tokens must not be printed
    hosts.run("sh", CLUSTER_SCRIPT, first_two[0], last)
    for name in hosts.names:
        hosts.run("ssh", name, "kvorumctl", "put", name, "hello")
    members = hosts.run("ssh", last, "kvorumctl", "member", "list").stdout.splitlines()
    assert [line.rpartition(", ")[2] for line in members] == ["false"] * 3
