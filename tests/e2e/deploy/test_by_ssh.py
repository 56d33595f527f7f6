"""deploy/cluster.sh makes a cluster, with a network namespace for each machine. In the place of ssh
and systemctl are two scripts: one enters the namespace, one starts what the unit says, without its
limits."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from kvorum.commands.cli.service import closed_to_others
from tests.harness.member import OURS
from tests.harness.need import need
from tests.harness.network import Network, inside, why_not
from tests.harness.project import ROOT

SCRIPT: Final = ROOT / "deploy" / "cluster.sh"

SSH: Final = """#!/bin/sh
machine=${1#root@}; shift
export KVORUM_DIR="$MACHINES/$machine"
exec ip netns exec "$machine" unshare --mount sh "$MACHINES/enter" "$@"
"""

ENTER: Final = """
mount -t tmpfs tmpfs /etc/systemd/system
if [ -n "$CLOSED" ]; then # the service wants an interpreter that all users can read
    mkdir -p "$KVORUM_DIR-python"
    mount --bind "$PYTHON" "$KVORUM_DIR-python"
    mount -t tmpfs -o mode=755 tmpfs "$CLOSED"
    mkdir -p "$PYTHON"
    mount --bind "$KVORUM_DIR-python" "$PYTHON"
fi
exec "$@"
"""

SYSTEMCTL: Final = """#!/bin/sh
case $1 in
is-active) test -e "$KVORUM_DIR.pid" ;;
enable)
    $(sed -n 's/^ExecStart=//p' /etc/systemd/system/kvorum.service) >"$KVORUM_DIR.log" 2>&1 &
    echo $! >"$KVORUM_DIR.pid"
    ;;
esac
"""


class Machines:
    """Those of a network, by the names of their namespaces."""

    def __init__(self, folder: Path, network: Network) -> None:
        self.names = [place.namespace for place in network.places]
        self._folder = folder
        for name, text in {"ssh": SSH, "systemctl": SYSTEMCTL, "enter": ENTER}.items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o755)
        for name in self.names:  # as on any machine, there is a way to others
            route = ["ip", "route", "add", "default", "dev", "peers"]
            subprocess.run(inside(name, route), check=True)
        self._env = os.environ | {
            "PATH": f"{folder}:{OURS.parent}:{os.environ['PATH']}",
            "MACHINES": str(folder),
            "PYTHON": sys.base_prefix,
            "CLOSED": str(closed_to_others([Path(sys.executable).resolve()]) or ""),
        }

    def run(self, *command: str | Path) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            command, env=self._env, capture_output=True, text=True, check=False, timeout=300
        )
        assert done.returncode == 0, done.stderr
        return done

    def close(self) -> None:
        for file in self._folder.glob("*.pid"):
            os.kill(int(file.read_text()), signal.SIGKILL)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    need(not why_not(), why_not())
    network = Network(3)
    made = Machines(tmp_path, network)
    yield made
    made.close()
    network.close()


def test_a_cluster_by_ssh(machines: Machines) -> None:
    *two, last = machines.names
    said = machines.run("sh", SCRIPT, *two).stderr
    assert "password" in said
    assert "kv1." not in said  # a token is not for the screen here
    machines.run("sh", SCRIPT, two[0], last)
    for name in machines.names:
        machines.run("ssh", name, "kvorumctl", "put", name, "hello")
    members = machines.run("ssh", last, "kvorumctl", "member", "list").stdout.splitlines()
    assert [line.rpartition(", ")[2] for line in members] == ["false"] * 3
