"""Keeps the node apart from its host. This protects against accidents, not against hostile pods."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from tests.e2e.deploy.container_images import run_command

CGROUPS: Final = Path("/sys/fs/cgroup")
NODE_IP: Final = "10.244.0.1"
POD_NETWORK: Final = "10.244.0.0/16"
SERVICE_NETWORK: Final = "10.96.0.0/16"
BRIDGE: Final = "pods"
KUBELET_SYSCTLS: Final = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}
"""The kubelet requires these values. They would apply to the whole host, so it sees plain files."""


def run_isolated(command: Sequence[str | Path], environment: Mapping[str, str]) -> int:
    """Run a command in new namespaces, and return its exit code. Nothing that it starts outlives
    it. Its cgroups are below the caller's, so the caller's limits still apply."""
    namespaces = ("--cgroup", "--ipc", "--mount", "--net", "--pid", "--uts")
    unshare = ("unshare", *namespaces, "--mount-proc", "--kill-child")
    init = ("bash", "-c", '"$@"; exit $?', "init")  # process 1 must reap orphans
    with ExitStack() as stack:
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            parent = CGROUPS / (controllers.removeprefix("name=") or "unified") / path[1:]
            if not parent.exists():
                continue  # this hierarchy is not mounted
            group = parent / f"kvorum-node-{os.getpid()}"
            group.mkdir()
            stack.callback(_remove_cgroup, group)
            if controllers == "cpuset":
                for name in ("cpuset.cpus", "cpuset.mems"):
                    (group / name).write_text((parent / name).read_text())
            (group / "cgroup.procs").write_text("0")
        process = subprocess.Popen([*unshare, *init, *command], env=environment)
        stack.callback(process.wait)  # it receives Ctrl-C, too, and must leave the cgroups first
        return process.wait()


def _remove_cgroup(group: Path) -> None:
    (group.parent / "cgroup.procs").write_text("0")
    for directory, _, _ in os.walk(group, topdown=False):
        Path(directory).rmdir()


def prepare_namespaces(directory: Path) -> None:
    """Set up the namespaces of `run_isolated`, so that the node keeps its files in a directory."""
    if os.getpid() != 2:
        raise SystemExit("The node only runs in its own namespaces. Use `make kubelet`.")
    _protect_sysctls(directory)
    _remount_sysfs()
    # As under systemd. Otherwise, any two threads would get as much CPU time as all pods together.
    system = Path(run_command("findmnt", "-no", "TARGET", "-t", "cgroup", "-O", "cpu"), "system")
    system.mkdir()
    (system / "cgroup.procs").write_text("0")
    for path in ("run", "var/lib", "var/log"):
        (directory / path).mkdir(parents=True)
        run_command("mount", "--bind", directory / path, f"/{path}")
    run_command("mount", "--make-rshared", "/")  # with the pods; unshare has detached the host
    socket.sethostname("node")
    for command in (
        "link set lo up",
        # Without a fixed MAC address, the bridge's would change as pods come and go.
        f"link add {BRIDGE} address 02:00:00:00:00:01 up type bridge",
        f"address add {NODE_IP}/16 dev {BRIDGE}",
        f"route add {SERVICE_NETWORK} dev {BRIDGE}",
    ):
        run_command("ip", *command.split())
    for name in ("ipv4/ip_forward", "bridge/bridge-nf-call-iptables"):
        Path("/proc/sys/net", name).write_text("1")


def _protect_sysctls(directory: Path) -> None:
    """Make the kernel's settings read-only, except those of the network namespace."""
    for path in ("/proc/sys/net", "/proc/sys"):
        run_command("mount", "--rbind", path, path)
    run_command("mount", "-o", "remount,bind,ro", "/proc/sys")
    for name, value in KUBELET_SYSCTLS.items():
        file = directory / name.replace("/", ".")
        file.write_text(f"{value}\n")
        run_command("mount", "--bind", file, f"/proc/sys/{name}")


def _remount_sysfs() -> None:
    """Make /sys read-only, and show only the node's own cgroups in it."""
    mounts = run_command("findmnt", "-rn", "-t", "cgroup,cgroup2", "-o", "FSTYPE,FS-OPTIONS,TARGET")
    run_command("umount", "--lazy", "/sys")
    run_command("mount", "-t", "sysfs", "sysfs", "/sys")
    run_command("mount", "-o", "remount,bind,ro", "/sys")
    run_command("mount", "-t", "tmpfs", "tmpfs", CGROUPS)
    for kind, options, target in map(str.split, mounts.splitlines()):
        run_command("mount", "--mkdir", "-t", kind, "-o", options, kind, target)
