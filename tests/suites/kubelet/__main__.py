"""Build the image, start a Kubernetes node, and run the scenarios on it.

Other arguments go to pytest: -k selects scenarios, and -n says how many run at the same time.

This needs root and cgroup v1, but no image registry, and it lists any programs that are missing.
The node runs containerd, kube-proxy and CoreDNS, with Kvorum as its store. It has its own
namespaces and cgroups, and no connection to the host's network. Only Podman's images remain
afterwards, and the node's directory if a scenario has failed. After the build, the scenarios take
about ten minutes on two cores.

The scenarios run the commands in docs/operations/kubernetes.md. During upgrades, a rollback,
resizing, and the deletion of a pod or a volume, a client keeps writing and holds a lock with a TTL
of 10 seconds. A scenario fails if a write or the lock is lost, if a pause exceeds 3 seconds, or if
a pod serves an empty store after a larger failure.

Not covered: several nodes, the failure or draining of a node, pods that crash instead of stopping,
large databases, cgroup v2, network storage, service meshes, Argo CD, the Prometheus Operator, and
an upgrade between two releases of Kvorum.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any, Final
from xml.etree import ElementTree

from harness.build_cache import ensure_virtualenv
from harness.result_files import describe_run, write_result_file
from harness.user_project import ROOT
from kvorum.version import VERSION
from tests.e2e.deploy.container_images import build_current_image, run_command
from tests.suites.kubelet.images import save_images
from tests.suites.kubelet.isolation import CGROUPS, run_isolated
from tests.suites.kubelet.node import CNI_PLUGINS, NODE_VARIABLE

PROGRAMS: Final = {
    "Debian's containerd": "containerd ctr",
    "Debian's containernetworking-plugins": f"{CNI_PLUGINS}/bridge",
    "Debian's debootstrap": "debootstrap",
    "Debian's iproute2": "ip",
    "Debian's nftables": "nft",
    "Debian's openssl": "openssl",
    "Debian's podman": "podman",
    "Debian's runc": "runc",
    "conda-forge's coredns": "coredns",
    "conda-forge's kubernetes-client": "kubectl",
    "conda-forge's kubernetes-node": "kubelet kube-proxy",
    "conda-forge's kubernetes-server": "kube-apiserver kube-controller-manager kube-scheduler",
}
"""The required programs, by a package that has them. Helm 3 is in the virtual environment."""
PYTEST: Final = (
    "-m pytest tests/suites/kubelet/scenarios.py -vv -rfEP -n3 --dist=load --maxschedchunk=1"
)


def find_missing_prerequisites() -> list[str]:
    is_present = {
        "root": os.geteuid() == 0,
        "a host with cgroup v1": (CGROUPS / "memory").is_dir(),
        "the kernel module br_netfilter": Path("/proc/sys/net/bridge").is_dir(),
    }
    for package, programs in PROGRAMS.items():
        for program in programs.split():
            is_present[f"{program}, for example from {package}"] = bool(shutil.which(program))
    return [name for name, present in is_present.items() if not present]


def summarize_report(report: Path) -> dict[str, Any]:
    """Return the versions, and each scenario's outcome from pytest's report."""
    outcomes = {"failure": "failed", "error": "failed", "skipped": "skipped"}
    scenarios = {
        case.attrib["name"]: next((outcomes[e.tag] for e in case if e.tag in outcomes), "passed")
        for case in ElementTree.parse(report).iter("testcase")
    }
    kubernetes = run_command("kubelet", "--version").split()[-1].removeprefix("v")
    return {
        "versions": {"kvorum": VERSION, "kubernetes": kubernetes},
        "counts": Counter(scenarios.values()),
        "scenarios": dict(sorted(scenarios.items())),
    }


def main() -> int:
    parser = argparse.ArgumentParser("make kubelet", description=__doc__, allow_abbrev=False)
    parser.add_argument("--image", help="use this image from Podman instead of building one")
    parser.add_argument("--shell", action="store_true", help="open a shell on the node instead")
    options, pytest_arguments = parser.parse_known_args()
    if missing := find_missing_prerequisites():
        sys.exit("\n  ".join(["The Kubernetes node needs:", *missing]))
    s3_bin, reason = ensure_virtualenv(ROOT / "tests/interop/requirements/s3.txt")
    if s3_bin is None:
        sys.exit(reason)
    print("Building the images. Compiling Kvorum takes several minutes.", flush=True)
    result = describe_run()
    image = options.image or build_current_image()
    directory = Path(tempfile.mkdtemp(prefix="kvorum-node-"))
    save_images(image, directory / "images.tar")
    print(f"Starting the node in {directory}.", flush=True)
    # Nothing else is inherited, so no command can find the caller's own Kubernetes cluster.
    environment = {
        "PATH": f"{os.environ['PATH']}:{Path(sys.executable).parent}:{s3_bin}",
        "HOME": str(directory),
        "TMPDIR": str(directory),
        "KUBECONFIG": str(directory / "kubeconfig"),
        NODE_VARIABLE: str(directory),
    }
    report = directory / "junit.xml"
    pytest = [sys.executable, *PYTEST.split(), f"--junitxml={report}", *pytest_arguments]
    command = ["bash"] if options.shell else pytest
    code = run_isolated([sys.executable, "-m", "tests.suites.kubelet.node", *command], environment)
    if report.exists():
        result |= summarize_report(report) | {"arguments": sys.argv[1:], "passed": code == 0}
        # Another image may be of any release, and pytest's arguments may select scenarios.
        name = "kubelet-partial" if sys.argv[1:] else "kubelet"
        print("Results:", write_result_file(name, result))
    if code:
        print(f"The logs are in {directory}/var/log, and the volumes in {directory}/volumes.")
    else:
        shutil.rmtree(directory)
    return code


if __name__ == "__main__":
    sys.exit(main())
