"""Machines with a network each, and nothing but Kvorum: a command for each makes a cluster, and one
on a fourth machine makes it whole again."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.machines import ENVIRONMENT
from tests.harness.member import OURS, ended
from tests.harness.need import need
from tests.harness.network import Network, both_ways, inside, why_not
from tests.harness.wait import wait_for


class Host:
    """A machine of its own, but for the disk, of which it has a folder."""

    def __init__(self, namespace: str, folder: Path) -> None:
        self._namespace = namespace
        self._terminal = folder / "terminal"
        self._env = ENVIRONMENT | {"KVORUM_DIR": str(folder / "kvorum")}
        self._process: subprocess.Popen[bytes] | None = None
        folder.mkdir()
        # As on any machine, there is a way to others.
        route = ["ip", "route", "add", "default", "dev", "peers"]
        subprocess.run(inside(namespace, route), check=True)

    def up(self, *words: str) -> str:
        """What the terminal shows, down to the token for the next machine."""
        with self._terminal.open("wb") as terminal:
            self._process = subprocess.Popen(
                inside(self._namespace, [str(OURS), "up", *words]),
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=terminal,
                stderr=terminal,
            )

        def said() -> str | None:
            assert self._process is not None
            has_ended = self._process.poll() is not None
            text = self._terminal.read_text()
            assert not has_ended, text
            return text if re.search(r"kvorum up --join \S+\n", text) else None

        return wait_for(said, "a member that is ready", timeout=100)

    def ctl(self, *words: str) -> str:
        command = inside(self._namespace, [str(OURS.with_name("kvorumctl")), *words])
        return subprocess.run(
            command, env=self._env, capture_output=True, text=True, check=True, timeout=60
        ).stdout

    def kill(self) -> None:
        if self._process is not None:
            os.kill(self._process.pid, signal.SIGKILL)
            ended(self._process, 60)
            self._process = None


@pytest.fixture
def network() -> Iterator[Network]:
    need(not why_not(), why_not())
    made = Network(4)
    yield made
    made.close()


def token_of(said: str) -> str:
    return said.split()[-1]


def test_from_nothing_to_a_cluster_and_one_machine_lost(network: Network, tmp_path: Path) -> None:
    hosts = [Host(one.namespace, tmp_path / f"{n}") for n, one in enumerate(network.places)]
    first, second, third, fourth = hosts
    try:
        said = first.up()
        password = re.findall(r"password (\w+)", said)[0]
        said = second.up("--join", token_of(said))
        said = third.up("--join", token_of(said))
        for number, host in enumerate(hosts[:3]):
            put = host.ctl("--user", f"root:{password}", "put", f"{number}", "hello")
            assert put == "OK\n"
        lost = first.ctl("member", "list").splitlines()
        (name,) = (line.split(", ")[2] for line in lost if network.places[1].peer in line)
        second.kill()
        network.disturb(cut=both_ways(1, 0, 2, 3))
        said = fourth.up("--join", token_of(said), "--replace", name)
        assert f"Removed {name} from the cluster. It was not running." in said
        assert "3 members vote, so the cluster survives the loss of any 1 of them." in said
        assert fourth.ctl("get", "0", "3", "--keys-only").split() == ["0", "1", "2"]
    finally:
        for host in hosts:
            host.kill()
