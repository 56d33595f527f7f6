"""Run ``kvorum up`` in separate network namespaces. One command per machine creates a cluster, and
one command on a fourth machine replaces a lost member."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.member_process import KVORUM_BINARY, wait_for_exit_code
from harness.network_namespaces import (
    NamespaceNetwork,
    get_netns_skip_reason,
    make_bidirectional_links,
    make_netns_command,
)
from harness.polling import wait_for
from harness.prerequisites import require_prerequisite
from harness.simulated_hosts import BASE_ENV


class NamespacedHost:
    """A simulated machine with its own network namespace and directory."""

    def __init__(self, namespace: str, directory: Path) -> None:
        self._namespace = namespace
        self._output_path = directory / "terminal"
        self._env = BASE_ENV | {"KVORUM_DIR": str(directory / "kvorum")}
        self._process: subprocess.Popen[bytes] | None = None
        directory.mkdir()
        # Add a default route, as a real machine would have.
        route = ["ip", "route", "add", "default", "dev", "peers"]
        subprocess.run(make_netns_command(namespace, route), check=True)

    def run_up(self, *args: str) -> str:
        """Start ``kvorum up`` and return its output, up to and including the join token."""
        with self._output_path.open("wb") as output_file:
            self._process = subprocess.Popen(
                make_netns_command(self._namespace, [str(KVORUM_BINARY), "up", *args]),
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=output_file,
                stderr=output_file,
            )

        def poll_output() -> str | None:
            assert self._process is not None
            has_exited = self._process.poll() is not None
            text = self._output_path.read_text()
            assert not has_exited, text
            return text if re.search(r"kvorum up --join \S+\n", text) else None

        return wait_for(poll_output, "the member to be ready", timeout=100)

    def run_ctl(self, *args: str, stdin: str = "") -> str:
        command = make_netns_command(
            self._namespace, [str(KVORUM_BINARY.with_name("kvorumctl")), *args]
        )
        return subprocess.run(
            command,
            env=self._env,
            input=stdin,
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        ).stdout

    def kill(self) -> None:
        if self._process is not None:
            os.kill(self._process.pid, signal.SIGKILL)
            wait_for_exit_code(self._process, 60)
            self._process = None


@pytest.fixture
def network() -> Iterator[NamespaceNetwork]:
    require_prerequisite(not get_netns_skip_reason(), get_netns_skip_reason())
    net = NamespaceNetwork(4)
    yield net
    net.close()


def extract_token(output: str) -> str:
    return output.split()[-1]


def test_cluster_forms_and_replaces_lost_machine(network: NamespaceNetwork, tmp_path: Path) -> None:
    hosts = [
        NamespacedHost(node.namespace, tmp_path / f"{n}") for n, node in enumerate(network.hosts)
    ]
    first, second, third, fourth = hosts
    password = "for-this-test"
    try:
        output = first.run_up()
        first.run_ctl("user", "passwd", "root", "--interactive=false", stdin=f"{password}\n")
        output = second.run_up("--join", extract_token(output))
        output = third.run_up("--join", extract_token(output))
        for number, host in enumerate(hosts[:3]):
            put = host.run_ctl("--user", f"root:{password}", "put", f"{number}", "hello")
            assert put == "OK\n"
        member_lines = first.run_ctl("member", "list").splitlines()
        (name,) = (line.split(", ")[2] for line in member_lines if network.hosts[1].peer_ip in line)
        second.kill()
        network.set_faults(cut=make_bidirectional_links(1, 0, 2, 3))
        output = fourth.run_up("--join", extract_token(output), "--replace", name)
        assert f"Removed {name} from the cluster. It was not running." in output
        assert "3 members vote, so the cluster survives the loss of any 1 of them." in output
        assert fourth.run_ctl("get", "0", "3", "--keys-only").split() == ["0", "1", "2"]
    finally:
        for host in hosts:
            host.kill()
