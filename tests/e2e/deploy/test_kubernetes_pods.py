"""Test the start script in deploy/kubernetes.yaml: bootstrapping, scaling, and rejoining after disk
loss.

Each pod is a network namespace, and a hosts file replaces the cluster's DNS.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
import yaml

from kvorum.client import Client
from kvorum.common.exit_codes import EXIT_LOG_LOST
from tests.harness.member_process import KVORUM_BINARY, wait_for_exit_code
from tests.harness.network_namespaces import (
    NamespaceHost,
    NamespaceNetwork,
    get_netns_skip_reason,
    make_netns_command,
)
from tests.harness.polling import wait_for
from tests.harness.prerequisites import require_prerequisite
from tests.harness.user_project import ROOT
from tests.harness.wal_corruption import WalSegmentEditor, flip_bit_in_middle_entry

MANIFESTS_PATH: Final = ROOT / "deploy" / "kubernetes.yaml"
MOUNT_HOSTS_SCRIPT: Final = 'mount --bind "$0" /etc/hosts && exec "$@"'


def load_container_spec() -> Any:
    stateful_set = next(yaml.safe_load_all(MANIFESTS_PATH.read_text()))
    return stateful_set["spec"]["template"]["spec"]["containers"][0]


class Pod:
    """A pod of the StatefulSet. It keeps its name and its volume across restarts."""

    def __init__(self, directory: Path, name: str, host: NamespaceHost) -> None:
        self.name = name
        self.host = host
        self.data_dir = directory / name
        self._hosts_file = directory / "hosts"
        self._log = directory / f"{name}.log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        spec = load_container_spec()
        env = {var["name"]: var["value"] for var in spec["env"] if "value" in var}
        env = {key: value.replace("$(HOSTNAME)", self.name) for key, value in env.items()}
        env |= {"HOSTNAME": self.name, "ETCD_DATA_DIR": str(self.data_dir)}
        env["PATH"] = f"{KVORUM_BINARY.parent}:{os.environ['PATH']}"
        command = [*spec["command"], *spec["args"]]
        wrapped = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            MOUNT_HOSTS_SCRIPT,
            str(self._hosts_file),
            *command,
        ]
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                make_netns_command(self.host.namespace, wrapped),
                env={"KVORUM_NO_EXTENSIONS": os.environ.get("KVORUM_NO_EXTENSIONS", "")} | env,
                stdout=log,
                stderr=log,
                # This allows `kill` to stop the script's background jobs as well.
                start_new_session=True,
            )

    def passes_probe(self, probe: str) -> bool:
        path = load_container_spec()[probe]["httpGet"]["path"]
        try:
            with urlopen(f"http://{self.host.client_ip}:2381{path}", timeout=5) as response:
                return bool(response.status == 200)
        except HTTPError:
            return False
        except OSError:
            assert self.process is not None
            assert self.process.poll() is None, self._log.read_text()[-3000:]
            return False

    def wait_ready(self) -> None:
        wait_for(
            lambda: self.passes_probe("readinessProbe"), f"{self.name} to be ready", timeout=100
        )

    def run_until_exit(self) -> int:
        self.start()
        assert self.process is not None
        code = wait_for_exit_code(self.process, 60)
        self.kill()  # a container's other processes end with it
        return code

    def kill(self) -> None:
        if self.process is not None:
            with suppress(ProcessLookupError):  # the process group may have exited already
                os.killpg(self.process.pid, signal.SIGKILL)
            wait_for_exit_code(self.process, 30)


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[list[Pod]]:
    require_prerequisite(not get_netns_skip_reason(), get_netns_skip_reason())
    network = NamespaceNetwork(4)
    all_pods = [Pod(tmp_path, f"kvorum-{n}", host) for n, host in enumerate(network.hosts)]
    host_entries = [f"{pod.host.peer_ip} {pod.name}.kvorum\n" for pod in all_pods]
    (tmp_path / "hosts").write_text(
        "".join([*host_entries, f"{all_pods[0].host.peer_ip} kvorum-client\n"])
    )
    yield all_pods
    for pod in all_pods:
        pod.kill()
    network.close()


def get_voter_ids(db: Client) -> dict[str, int]:
    return {member.name: member.id for member in db.cluster.members() if not member.learner}


def test_pods_bootstrap_scale_and_recover_from_disk_loss(pods: list[Pod]) -> None:
    first, second, third, fourth = pods
    first.start()
    wait_for(lambda: first.passes_probe("livenessProbe"), "successful liveness probe")
    assert not first.passes_probe("readinessProbe")
    second.start()
    third.start()
    for pod in pods[:3]:
        pod.wait_ready()
    with Client(f"http://{first.host.client_ip}:2379", timeout=20) as db:
        db.put("greeting", "hello")
        fourth.start()
        before = wait_for(lambda: len(voters := get_voter_ids(db)) == 4 and voters, "fourth voter")

        third.kill()
        shutil.rmtree(third.data_dir)
        third.start()
        wait_for(
            lambda: get_voter_ids(db).get(third.name, before[third.name]) != before[third.name],
            "promotion of the third pod under a new member ID",
        )
        third.wait_ready()

        db.cluster.remove_member(before[fourth.name])
        assert fourth.process is not None
        assert wait_for_exit_code(fourth.process, 60) == 0
        assert set(get_voter_ids(db)) == {first.name, second.name, third.name}
    with Client(f"http://{third.host.client_ip}:2379", timeout=20) as db:
        assert db.get("greeting").text == "hello"


def test_pod_with_damaged_log_is_replaced_once_a_majority_serves(pods: list[Pod]) -> None:
    first, second, third, _ = pods
    for pod in pods[:3]:
        pod.start()
    for pod in pods[:3]:
        pod.wait_ready()
    with Client(f"http://{first.host.client_ip}:2379", timeout=20) as db:
        for number in range(50):
            db.put("greeting", f"hello {number}")
        before = get_voter_ids(db)
        assert second.process is not None
        second.process.terminate()  # the script must pass this on
        assert wait_for_exit_code(second.process, 60) == 128 + signal.SIGTERM
        third.kill()
        [segment] = third.data_dir.glob("member/wal/*.wal")
        flip_bit_in_middle_entry(WalSegmentEditor(segment, Random(0)))

        assert third.run_until_exit() == EXIT_LOG_LOST
        assert segment.exists()
        second.start()
        second.wait_ready()
        wait_for(lambda: third.run_until_exit() and not segment.exists(), "the removal")
        third.start()
        wait_for(
            lambda: get_voter_ids(db).get(third.name, before[third.name]) != before[third.name],
            "promotion of the third pod under a new member ID",
        )
    assert (third.data_dir / "member.damaged/wal" / segment.name).exists()
