"""Starts a one-node Kubernetes with Kvorum as its store, and runs a command on it.

`tests.suites.kubelet.__main__` runs this module in new namespaces, so its addresses and ports are
private.
"""

from __future__ import annotations

import json
import os
import resource
import secrets
import subprocess
import sys
from contextlib import chdir
from pathlib import Path
from typing import Any, Final

from harness.polling import wait_for
from harness.s3_server import S3_ACCESS_KEY, S3_SECRET_KEY
from tests.e2e.deploy.container_images import run_command
from tests.suites.kubelet.images import APP_IMAGE
from tests.suites.kubelet.isolation import (
    BRIDGE,
    NODE_IP,
    POD_NETWORK,
    SERVICE_NETWORK,
    prepare_namespaces,
)

NODE_VARIABLE: Final = "KVORUM_TEST_NODE"
"""The environment variable with the node's directory."""
CNI_PLUGINS: Final = Path("/usr/lib/cni")
API_PROXY_PORT: Final = 8001
S3_PORT: Final = 9000
DNS_CACHE_SECONDS: Final = 30
"""As in a cluster from kubeadm. For this long, a pod's name can lead to its previous address."""
VOLUME_COUNT: Final = 150
"""There is no provisioner, and no volume is used twice."""

API_SERVER: Final = f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379
    --advertise-address={NODE_IP} --service-cluster-ip-range={SERVICE_NETWORK}
    --tls-cert-file=node.crt --tls-private-key-file=node.key --token-auth-file=tokens.csv
    --authorization-mode=RBAC --service-account-issuer=https://kubernetes.default.svc
    --service-account-key-file=node.key --service-account-signing-key-file=node.key
    --kubelet-preferred-address-types=InternalIP"""
API_CLIENTS: Final = (
    """kube-controller-manager --secure-port=0 --leader-elect=false --root-ca-file=node.crt
    --service-account-private-key-file=node.key --flex-volume-plugin-dir=/var/lib/plugins""",
    "kube-scheduler --secure-port=0 --leader-elect=false",
    f"kubelet --config=kubelet.json --node-ip={NODE_IP}",
    f"""kube-proxy --proxy-mode=nftables --cluster-cidr={POD_NETWORK} --oom-score-adj=0
    --conntrack-max-per-core=0""",
    f"kubectl proxy --port={API_PROXY_PORT}",
)
CONTAINERD_CONFIG: Final = f"""version = 2
# These would create a directory in /opt, and load a kernel module.
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{APP_IMAGE}"
disable_apparmor = true
restrict_oom_score_adj = true
cni.bin_dir = "{CNI_PLUGINS}"
cni.conf_dir = "/run/networks"
"""
COREDNS_CONFIG: Final = f""". {{
    cache {DNS_CACHE_SECONDS}
    kubernetes cluster.local in-addr.arpa {{
        endpoint http://127.0.0.1:{API_PROXY_PORT}
        ttl {DNS_CACHE_SECONDS}
    }}
}}
"""
KUBELET_CONFIG: Final = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [NODE_IP],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    # Accept the host as it is.
    "protectKernelDefaults": True,
    "failCgroupV1": False,
    "failSwapOn": False,
    "makeIPTablesUtilChains": False,
    "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
    "oomScoreAdj": 0,
    "volumePluginDir": "/var/lib/plugins",
    # The host's disk may be nearly full, and a deleted image could not be pulled again.
    "evictionHard": {"memory.available": "100Mi"},
    "imageGCHighThresholdPercent": 100,
}
BRIDGE_PLUGIN: Final = {
    "type": "bridge",
    "bridge": BRIDGE,
    "isDefaultGateway": True,
    "hairpinMode": True,
    "ipam": {"type": "host-local", "subnet": POD_NETWORK},
}


def main() -> int:
    directory = Path(os.environ[NODE_VARIABLE])
    prepare_namespaces(directory)
    with chdir(directory):
        _write_credentials()
        _write_configuration()
        components = _start_components()
        _create_volumes()
    _wait_for_command("kubectl wait node/node --for=condition=Ready")
    print("The node is ready.", flush=True)
    code = subprocess.call(sys.argv[1:])
    exited = [process.args for process in components if process.poll() is not None]
    assert not exited, f"parts of the node have exited: {exited}"
    return code


def _write_credentials() -> None:
    request = "openssl req -x509 -newkey rsa:2048 -nodes -keyout node.key -out node.crt"
    run_command(*request.split(), "-subj", "/CN=node", "-addext", f"subjectAltName=IP:{NODE_IP}")
    token = secrets.token_hex()
    Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    server = f"--server=https://{NODE_IP}:6443 --certificate-authority=node.crt --embed-certs"
    for command in (
        f"set-cluster node {server}",
        f"set-credentials admin --token={token}",
        "set-context node --cluster=node --user=admin",
        "use-context node",
    ):
        run_command("kubectl", "config", *command.split())


def _write_configuration() -> None:
    Path("containerd.toml").write_text(CONTAINERD_CONFIG)
    Path("Corefile").write_text(COREDNS_CONFIG)
    Path("kubelet.json").write_text(json.dumps(KUBELET_CONFIG))
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [BRIDGE_PLUGIN]}
    Path("/run/networks").mkdir()
    Path("/run/networks/pods.conflist").write_text(json.dumps(network))
    Path("s3/bucket").mkdir(parents=True)


def _start_components() -> list[subprocess.Popen[bytes]]:
    s3_keys = {"NANIO_ACCESS_KEY": S3_ACCESS_KEY, "NANIO_SECRET_KEY": S3_SECRET_KEY}
    processes = [
        _start("kvorum --data-dir=store --watch-progress-notify-interval=5s"),
        _start("containerd --config=containerd.toml"),
        _start(f"nanio serve --data-dir=s3 --host={NODE_IP} --port={S3_PORT}", **s3_keys),
    ]
    _wait_for_command("kvorumctl endpoint health")
    processes.append(_start(API_SERVER))
    _wait_for_command("ctr --namespace=k8s.io images import images.tar")
    _wait_for_command("kubectl get --raw=/readyz")
    processes += [_start(f"{command} --kubeconfig=kubeconfig") for command in API_CLIENTS]
    _wait_for_command(f"kubectl get --raw=/readyz --server=http://127.0.0.1:{API_PROXY_PORT}")
    return [*processes, _start("coredns")]


def _start(command: str, **variables: str) -> subprocess.Popen[bytes]:
    words = command.split()
    with Path(f"/var/log/{words[0]}.log").open("w") as log:
        return subprocess.Popen(words, stdout=log, stderr=log, env=os.environ | variables)


def _wait_for_command(command: str) -> None:
    def succeeds() -> bool:
        return subprocess.run(command.split(), capture_output=True, check=False).returncode == 0

    wait_for(succeeds, f"`{command}`", timeout=300, interval=1)


def _create_volumes() -> None:
    volumes = [_make_volume(Path(f"volumes/v{n}").absolute()) for n in range(VOLUME_COUNT)]
    Path("volumes.json").write_text("\n".join(map(json.dumps, volumes)))
    run_command("kubectl", "create", "--validate=false", "--filename=volumes.json")


def _make_volume(path: Path) -> dict[str, Any]:
    (path / "lost+found").mkdir(parents=True)  # as on a newly formatted disk
    any_node = {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": path.name},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "10Gi"},
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        },
    }


if __name__ == "__main__":
    sys.exit(main())
