"""An operator's shell in one Kubernetes namespace."""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any, Final
from urllib.request import urlopen

from harness.doc_sections import read_command_blocks
from harness.polling import wait_for
from harness.user_project import ROOT
from tests.suites.kubelet.node import API_PROXY_PORT, NODE_VARIABLE

PAGE: Final = "operations/kubernetes.md"
TIMEOUT_SECONDS: Final = 300
KVORUM_PODS: Final = "app.kubernetes.io/name=kvorum"
TLS_VALUE: Final = "tls.existingSecret=kvorum-tls"
PLAIN_HTTP_VALUE: Final = "tls.plainHttp=true"


def get_certificate_file(namespace: str) -> Path:
    return Path(os.environ[NODE_VARIABLE], namespace, "tls.crt")


class Namespace:
    def __init__(self, name: str) -> None:
        assert NODE_VARIABLE in os.environ, "run these tests with `make kubelet`"
        node = Path(os.environ[NODE_VARIABLE])
        self.name = name
        self.directory = node / name
        self.directory.mkdir()
        self._log = node / "var/log" / f"{name}.log"
        shutil.copy(node / "kubeconfig", self.directory)
        for folder in ("deploy", "examples"):
            (self.directory / folder).symlink_to(ROOT / folder)
        self.run(f"kubectl create namespace {name}")
        self.run(f"kubectl config set-context --current --namespace={name}")
        for command in read_command_blocks(PAGE, "Create a certificate")[0]:
            self.run(command.replace(".default", f".{name}"))

    def run(self, command: str) -> str:
        """Run a shell command, check that it succeeds, and return its output."""
        with self._log.open("a", buffering=1) as log:
            print(time.strftime("%X"), "$", command, file=log)
            result = subprocess.run(
                ["bash", "-eo", "pipefail", "-c", command],
                cwd=self.directory,
                env=os.environ | {"KUBECONFIG": str(self.directory / "kubeconfig")},
                capture_output=True,
                text=True,
                check=False,
            )
            log.write(result.stdout + result.stderr)
        assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
        return result.stdout

    def follow(self, title: str, block: int = 0, *, page: str = PAGE) -> str:
        """Run a block of commands from a section of the documentation."""
        return "".join(map(self.run, read_command_blocks(page, title)[block]))

    def install(self, values: str, *, tls: str = TLS_VALUE) -> str:
        return self.run(f"helm install kvorum deploy/helm --set {tls},{values} --wait")

    def upgrade(self, values: str) -> None:
        options = "--reuse-values --wait --timeout 15m"
        self.run(f"helm upgrade kvorum deploy/helm --set {values} {options}")

    def read(self, path: str) -> str:
        """Read from the API. Polling with kubectl would take too much CPU time from the pods."""
        url = f"http://127.0.0.1:{API_PROXY_PORT}/api/v1/namespaces/{self.name}/{path}"
        with urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            return str(response.read().decode())

    def read_password(self) -> str:
        """Return root's password; empty if the chart has not created one."""
        secrets = json.loads(self.read("secrets?fieldSelector=metadata.name=kvorum-root"))["items"]
        return base64.b64decode(secrets[0]["data"]["password"]).decode() if secrets else ""

    def list_pods(self) -> list[Any]:
        return list(json.loads(self.read(f"pods?labelSelector={KVORUM_PODS}"))["items"])

    def wait_for_pods(self, count: int, *, ready: bool = True) -> None:
        """Wait until exactly this many pods exist and run, and all or none of them are ready."""

        def has_settled() -> bool:
            pods = self.list_pods()
            return len(pods) == count and all(
                pod["status"]["phase"] == "Running"
                and "deletionTimestamp" not in pod["metadata"]
                and pod["status"]["containerStatuses"][0]["ready"] == ready
                for pod in pods
            )

        wait_for(has_settled, f"{count} pods with {ready=}", timeout=TIMEOUT_SECONDS, interval=1)

    def wait_for_log(self, pod: str, text: str) -> None:
        wait_for(
            lambda: text in self.read(f"pods/{pod}/log"),
            f"{text!r} in the log of {pod}",
            timeout=TIMEOUT_SECONDS,
            interval=1,
        )

    def lose_volumes(self, *ordinals: int) -> None:
        """Delete the claims first, so that no pod returns with its old one."""
        self.run(
            "kubectl delete --wait=false " + " ".join(f"pvc/data-kvorum-{n}" for n in ordinals)
        )
        self.delete_pods(*(f"kvorum-{n}" for n in ordinals))

    def delete_pods(self, *names: str) -> None:
        """kubectl itself can miss that a pod was replaced, and then waits for its successor."""

        def list_ids() -> set[str]:
            command = f"kubectl get pod {' '.join(names)} --ignore-not-found --no-headers"
            return set(self.run(f"{command} -o custom-columns=:metadata.uid").split())

        old = list_ids()
        self.run(f"kubectl delete --wait=false pod {' '.join(names)}")
        wait_for(lambda: old.isdisjoint(list_ids()), "the pods to end", timeout=300, interval=1)

    def close(self) -> None:
        """Record the final state in the log, and delete the namespace."""
        self.run("kubectl get pods,events -o wide")
        self.run("kubectl logs -l '!none' --prefix --timestamps --tail=60 --ignore-errors || true")
        self.run(f"kubectl delete namespace {self.name} --wait=false")
