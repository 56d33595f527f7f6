"""Runs three members, kube-apiserver and kube-controller-manager, connected with mutual TLS."""

from __future__ import annotations

import json
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.member_process import MemberFactory
from harness.polling import wait_for
from harness.process_cluster import start_cluster, wait_for_cluster_version
from tests.suites.kubernetes.api_client import ApiClient, ApiError
from tests.suites.kubernetes.resources import NAMESPACE, RESOURCES, WIDGET_DEFINITION

BIN_DIR_ENV_VAR: Final = "KUBERNETES_BIN_DIR"
COMPACTION_INTERVAL_SECONDS: Final = 10
STARTUP_TIMEOUT_SECONDS: Final = 180


class KubernetesBinaries(NamedTuple):
    api_server: str
    controller_manager: str

    def get_version(self) -> str:
        output = subprocess.check_output([self.api_server, "--version"], text=True)
        return output.split()[-1].removeprefix("v")


def find_kubernetes_binaries(directory: str | None) -> KubernetesBinaries:
    """Search ``directory``, or PATH if there is none. Raises FileNotFoundError."""
    api_server = shutil.which("kube-apiserver", path=directory or None)
    controller_manager = shutil.which("kube-controller-manager", path=directory or None)
    if api_server and controller_manager:
        return KubernetesBinaries(api_server, controller_manager)
    raise FileNotFoundError(
        f"Cannot find kube-apiserver and kube-controller-manager in {directory or 'PATH'}.\n"
        "Download them from https://kubernetes.io/releases/download/, or run:\n"
        "  micromamba create -p ~/kubernetes -c conda-forge kubernetes-server\n"
        f"Then set {BIN_DIR_ENV_VAR} or --bin-dir to their directory, such as ~/kubernetes/bin."
    )


class ControlPlane:
    """Owns the processes, which write their logs to ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._ca = CertificateAuthority(directory / "certificates")
        self._pair = self._ca.issue("control-plane")
        self._port = free_port()
        self._factory = MemberFactory(directory)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.members = self._factory.members
        self.client = ApiClient(self._port, self._ca.ca_file, self._pair)

    def start(self, server: Path, binaries: KubernetesBinaries) -> None:
        store_urls = self._start_members(server)
        self._spawn(binaries.api_server, self._build_api_server_flags(store_urls))
        self._wait_for_path("/readyz")
        for namespace in {resource.namespace for resource in RESOURCES}:
            self.client.request("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        definitions_path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
        self.client.request("POST", definitions_path, WIDGET_DEFINITION)
        self._spawn(binaries.controller_manager, self._build_controller_manager_flags())
        # This account shows that the controllers are running.
        self._wait_for_path(f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default")
        for resource in RESOURCES:
            self._wait_for_path(resource.path)

    def replace_server(self, server: Path) -> None:
        """Restart the members with another program, one at a time."""
        for member in self.members:
            member.kill()
            member.binary = server
            member.start()

    def assert_running(self) -> None:
        exit_codes = {name: process.poll() for name, process in self._processes.items()}
        exit_codes |= {member.name: member.exit_code for member in self.members}
        for name, code in exit_codes.items():
            assert code is None, f"{name} exited with {code}"

    def stop_kubernetes(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()

    def close(self) -> None:
        self.stop_kubernetes()
        self._factory.close()

    def _start_members(self, server: Path) -> list[str]:
        """Return the URLs for Kubernetes. Only the harness uses the listeners without TLS."""
        urls = [f"https://127.0.0.1:{free_port()}" for _ in range(3)]
        for index, url in enumerate(urls):
            member = self._factory(server, name=f"member-{index}")
            member.add_tls_listener(url, self._pair, self._ca.ca_file)
            member.peer_scheme = "https"
        start_cluster(
            self.members,
            f"--peer-cert-file={self._pair.cert}",
            f"--peer-key-file={self._pair.key}",
            f"--peer-trusted-ca-file={self._ca.ca_file}",
            "--peer-client-cert-auth",
            "--watch-progress-notify-interval=5s",  # as in kubeadm
        )
        wait_for_cluster_version(self.members[0])
        return urls

    def _spawn(self, program: str, flags: list[str]) -> None:
        name = Path(program).name
        with (self._directory / f"{name}.log").open("wb") as log:
            self._processes[name] = subprocess.Popen(
                [program, *flags], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={}
            )

    def _wait_for_path(self, path: str) -> None:
        def try_get() -> str | None:
            self.assert_running()
            with suppress(ApiError):
                return self.client.get_text(path)
            return None

        wait_for(try_get, path, timeout=STARTUP_TIMEOUT_SECONDS, interval=0.5)

    def _build_api_server_flags(self, store_urls: list[str]) -> list[str]:
        uncached = ",".join(f"{resource.name}#0" for resource in RESOURCES if not resource.cached)
        return [
            f"--etcd-servers={','.join(store_urls)}",
            f"--etcd-cafile={self._ca.ca_file}",
            f"--etcd-certfile={self._pair.cert}",
            f"--etcd-keyfile={self._pair.key}",
            f"--etcd-compaction-interval={COMPACTION_INTERVAL_SECONDS}s",
            f"--watch-cache-sizes={uncached}",
            "--event-ttl=720h",  # the checker would report an expired event as lost
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # the others reject loopback addresses
            f"--secure-port={self._port}",
            f"--tls-cert-file={self._pair.cert}",
            f"--tls-private-key-file={self._pair.key}",
            f"--client-ca-file={self._ca.ca_file}",
            "--anonymous-auth=false",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={self._pair.cert}",
            f"--service-account-signing-key-file={self._pair.key}",
            "--service-cluster-ip-range=10.0.0.0/24",
        ]

    def _build_controller_manager_flags(self) -> list[str]:
        return [
            f"--kubeconfig={self._write_kubeconfig()}",
            # Deleting a pod takes two writes. If a killed leader interrupts the second, only podgc
            # removes the pod, because the other controllers ignore terminating pods.
            "--controllers=deployment,replicaset,garbagecollector,podgc,serviceaccount",
            "--leader-elect=false",  # it would exit if a lease renewal were lost with the leader
            "--secure-port=0",
        ]

    def _write_kubeconfig(self) -> Path:
        url = f"https://127.0.0.1:{self._port}"
        cluster = {"server": url, "certificate-authority": self._ca.ca_file}
        user = {"client-certificate": self._pair.cert, "client-key": self._pair.key}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": user}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path = self._directory / "kubeconfig.json"
        path.write_text(json.dumps(config))
        return path
