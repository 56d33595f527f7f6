"""The script of deploy/kubernetes.yaml, with a network namespace for each pod and a file for the
cluster's DNS: members find each other, more join, and one comes back without its disk."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
import yaml

from kvorum.client import Client
from tests.harness.member import OURS, ended
from tests.harness.need import need
from tests.harness.network import Network, Place, inside, why_not
from tests.harness.project import ROOT
from tests.harness.wait import wait_for

MANIFESTS: Final = ROOT / "deploy" / "kubernetes.yaml"
NAMED: Final = 'mount --bind "$0" /etc/hosts && exec "$@"'


def container() -> Any:
    first = next(yaml.safe_load_all(MANIFESTS.read_text()))
    return first["spec"]["template"]["spec"]["containers"][0]


class Pod:
    """One of the StatefulSet. It keeps its name and its disk."""

    def __init__(self, folder: Path, name: str, place: Place) -> None:
        self.name = name
        self.place = place
        self.data = folder / name
        self._hosts = folder / "hosts"
        self._log = folder / f"{name}.log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        described = container()
        env = {one["name"]: one["value"] for one in described["env"] if "value" in one}
        env = {key: value.replace("$(HOSTNAME)", self.name) for key, value in env.items()}
        env |= {"HOSTNAME": self.name, "ETCD_DATA_DIR": str(self.data)}
        env["PATH"] = f"{OURS.parent}:{os.environ['PATH']}"
        command = [*described["command"], *described["args"]]
        named = ["unshare", "--mount", "sh", "-c", NAMED, str(self._hosts), *command]
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                inside(self.place.namespace, named),
                env={"KVORUM_PLAIN": os.environ.get("KVORUM_PLAIN", "")} | env,
                stdout=log,
                stderr=log,
                start_new_session=True,  # what the script leaves running ends with the pod
            )

    def answers(self, probe: str) -> bool:
        path = container()[probe]["httpGet"]["path"]
        try:
            with urlopen(f"http://{self.place.client}:2381{path}", timeout=5) as answer:
                return bool(answer.status == 200)
        except HTTPError:
            return False
        except OSError:
            assert self.process is not None
            assert self.process.poll() is None, self._log.read_text()[-3000:]
            return False

    def wait_ready(self) -> None:
        wait_for(lambda: self.answers("readinessProbe"), f"{self.name} to be ready", timeout=100)

    def kill(self) -> None:
        if self.process is not None:
            with suppress(ProcessLookupError):  # it has ended, and left nothing running
                os.killpg(self.process.pid, signal.SIGKILL)
            ended(self.process, 30)


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[list[Pod]]:
    need(not why_not(), why_not())
    network = Network(4)
    made = [Pod(tmp_path, f"kvorum-{n}", place) for n, place in enumerate(network.places)]
    names = [f"{pod.place.peer} {pod.name}.kvorum\n" for pod in made]
    (tmp_path / "hosts").write_text("".join([*names, f"{made[0].place.peer} kvorum-client\n"]))
    yield made
    for pod in made:
        pod.kill()
    network.close()


def voters(db: Client) -> dict[str, int]:
    return {member.name: member.id for member in db.cluster.members() if not member.learner}


def test_members_come_and_go(pods: list[Pod]) -> None:
    first, second, third, fourth = pods
    first.start()
    wait_for(lambda: first.answers("livenessProbe"), "a member that waits for others")
    assert not first.answers("readinessProbe")
    second.start()
    third.start()
    for pod in pods[:3]:
        pod.wait_ready()
    with Client(f"http://{first.place.client}:2379", timeout=20) as db:
        db.put("greeting", "hello")
        fourth.start()
        before = wait_for(lambda: len(found := voters(db)) == 4 and found, "a vote for the fourth")

        third.kill()
        shutil.rmtree(third.data)
        third.start()
        wait_for(
            lambda: voters(db).get(third.name, before[third.name]) != before[third.name],
            "a vote for the third, as a new member",
        )
        third.wait_ready()

        db.cluster.remove_member(before[fourth.name])
        assert fourth.process is not None
        assert ended(fourth.process, 60) == 0
        assert set(voters(db)) == {first.name, second.name, third.name}
    with Client(f"http://{third.place.client}:2379", timeout=20) as db:
        assert db.get("greeting").text == "hello"
