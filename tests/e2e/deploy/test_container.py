"""Run a member in namespaces that emulate a container built from deploy/Containerfile.

The member runs as PID 1, without root privileges, and can only write to /data. Most tests use the
host's system files directly. With ``--long``, additional tests copy files from the host to assemble
the image, and run the member in that image.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import pytest
import yaml

from kvorum.client import Client, OutcomeUnknown, Unavailable
from tests.harness.free_ports import find_free_port_pair, free_port
from tests.harness.member_process import KVORUM_BINARY, wait_for_exit_code
from tests.harness.polling import wait_for
from tests.harness.prerequisites import skip_unless
from tests.harness.user_project import ROOT

CONTAINERFILE: Final = ROOT / "deploy" / "Containerfile"

CHROOT_SCRIPT: Final = """
set -eu
root=$1 data=$2 user=$3; shift 3
if [ -n "$IMAGE" ]; then
    mount --bind "$IMAGE" "$root"
else
    mount -t tmpfs -o mode=755 tmpfs "$root"
fi
for dir in /dev $READABLE; do
    mkdir -p "$root$dir"
    mount --bind "$dir" "$root$dir"
    mount -o remount,bind,ro "$root$dir"
done
mkdir -p "$root/proc" "$root/data"
mount -t proc proc "$root/proc"
mount --bind "$data" "$root/data"
mount -o remount,bind,ro "$root"
exec chroot --userspec="$user" "$root" "$@"
"""
"""Shell script that sets up the root file system and executes a command in it."""


def read_instruction(keyword: str) -> str:
    """Return the arguments of the last Containerfile instruction with this keyword."""
    return re.findall(f"^{keyword} (.*)$", CONTAINERFILE.read_text(), re.MULTILINE)[-1]


class Container(NamedTuple):
    """A running container. ``log`` is the file that receives its output."""

    process: subprocess.Popen[bytes]
    log: Path

    @property
    def init_pid(self) -> int:
        """The host PID of the container's init process."""
        pid = self.process.pid
        (child,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return int(child)

    def assert_running(self) -> None:
        assert self.process.poll() is None, self.log.read_text()

    def make_log_probe(self, text: str) -> Callable[[], bool]:
        def is_logged() -> bool:
            self.assert_running()
            return text in self.log.read_text()

        return is_logged

    def stop(self) -> None:
        """Stop the container with SIGTERM, like ``docker stop``."""
        os.kill(self.init_pid, signal.SIGTERM)
        assert wait_for_exit_code(self.process, 30) == 0, self.log.read_text()


def accepts_writes(container: Container, url: str) -> bool:
    container.assert_running()
    with Client(url, timeout=1) as db, suppress(Unavailable, OutcomeUnknown):
        db.put("greeting", "hello")
        return True
    return False


@contextmanager
def run_container(
    directory: Path, env: dict[str, str], *args: str, entrypoint: list[str] | None = None
) -> Iterator[Container]:
    """Emulate ``docker run`` with these environment variables and arguments."""
    directory.mkdir(exist_ok=True)
    unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
    probe = subprocess.run([*unshare, "mount", "-t", "tmpfs", "tmpfs", directory], check=False)
    skip_unless(probe.returncode == 0, "cannot create mount namespaces on this machine")
    user = read_instruction("USER")
    data, root = directory / "data", directory / "root"
    root.mkdir()
    data.mkdir()
    os.chown(data, *map(int, user.split(":")))
    default_env = dict(
        assignment.split("=", 1) for assignment in shlex.split(read_instruction("ENV"))
    ) | {
        "PATH": f"{KVORUM_BINARY.parent}:/usr/sbin:/usr/bin:/bin",
        "READABLE": f"/usr /lib /lib64 /bin /etc {sys.base_prefix} {ROOT}",
        "IMAGE": "",
    }
    argv = [*(entrypoint or json.loads(read_instruction("ENTRYPOINT"))), *args]
    command = [*unshare, "sh", "-c", CHROOT_SCRIPT, "sh", root, data, user, *argv]
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, env=default_env | env, stdout=log, stderr=log)
    try:
        yield Container(process, directory / "log")
    finally:
        process.kill()
        process.wait()


def test_member_runs_as_unprivileged_pid_1(tmp_path: Path) -> None:
    client_url, peer_url = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    env = {
        "ETCD_LISTEN_CLIENT_URLS": client_url,
        "ETCD_ADVERTISE_CLIENT_URLS": client_url,
        "ETCD_LISTEN_PEER_URLS": peer_url,
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer_url,
        "ETCD_INITIAL_CLUSTER": f"default={peer_url}",
    }
    with run_container(tmp_path, env) as container:
        wait_for(
            lambda: accepts_writes(container, client_url), f"successful write: see {container.log}"
        )
        status = Path(f"/proc/{container.init_pid}/status").read_text()
        user = read_instruction("USER").partition(":")[0]
        assert re.search(r"^NSpid:.*\t1$", status, re.MULTILINE)
        assert re.search(rf"^Uid:\t{user}\t", status, re.MULTILINE)
        container.stop()


def test_kvorum_up_runs_in_container(tmp_path: Path) -> None:
    """`kvorum up` works on a read-only root file system, and logs the root user's password and the
    join token."""
    address = f"127.0.0.1:{find_free_port_pair()}"
    with run_container(tmp_path, {}, "up", "--listen", address) as container:
        wait_for(container.make_log_probe("kvorum up --join"), f"join token: see {container.log}")
        assert "Created the cluster's root user with password" in container.log.read_text()
        container.stop()


def iter_copy_instructions() -> Iterator[tuple[list[str], str]]:
    """Yield a (sources, target) pair for each COPY instruction that copies files from the
    repository."""
    for line in re.findall("^COPY (?!--from)(.*)$", CONTAINERFILE.read_text(), re.MULTILINE):
        *sources, target = line.split()
        yield sources, target


def test_build_context_matches_copied_files() -> None:
    sources = {source for names, _ in iter_copy_instructions() for source in names}
    assert [source for source in sources if not (ROOT / source).exists()] == []
    rules = (ROOT / ".dockerignore").read_text().splitlines()
    assert {rule[1:] for rule in rules if rule.startswith("!")} == sources


@pytest.fixture(scope="module")
def image(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Run the Containerfile's build stage on the host, skipping the compilation step. Return the
    environment variables that make `run_container` use the resulting image."""
    skip_unless(pytestconfig.getoption("long"), "requires --long")
    skip_unless(os.geteuid() == 0 and bool(shutil.which("dpkg-query")), "requires root on Debian")
    directory = tmp_path_factory.mktemp("image")
    source, root, venv = directory / "source", directory / "rootfs", directory / "kvorum"
    source.mkdir()
    ignore_artifacts = shutil.ignore_patterns(
        "*.so", "_compiled.txt", "__pycache__", "*.egg-info", "build"
    )
    for names, target in iter_copy_instructions():
        for name in names:
            if (ROOT / name).is_dir():
                shutil.copytree(
                    ROOT / name, source / target, symlinks=True, ignore=ignore_artifacts
                )
            else:
                shutil.copy(ROOT / name, source / target)
    text = CONTAINERFILE.read_text().replace("\\\n", "").replace("COMPILE=1", "COMPILE=0")
    text = text.replace("/opt/kvorum", str(venv)).replace(" /rootfs", f" {root}")
    env = os.environ | {"PATH": f"{sys.base_prefix}/bin:{os.environ['PATH']}"}
    for step in re.findall(r"^RUN (?!apt-get|\[)(.*)$", text, re.MULTILINE):
        subprocess.run(step, shell=True, cwd=source, env=env, check=True)
    # A real container engine would create /etc/hosts.
    (root / "etc/hosts").write_text("127.0.0.1 kvorum-client kvorum-0.kvorum kvorum-1.kvorum\n")
    return {
        "IMAGE": str(root),
        "READABLE": "",
        "PATH": f"{venv}/bin:/usr/sbin:/usr/bin:/bin",
    }


def exec_in_container(container: Container, image: dict[str, str], *command: str) -> str:
    """Run a command in the container, like ``docker exec``, and return its output."""
    user, group = read_instruction("USER").split(":")
    nsenter = ["nsenter", f"--target={container.init_pid}", "--mount", "--pid", "--root", "--wd"]
    env = {"PATH": image["PATH"], "TMPDIR": "/data"}
    result = subprocess.run(
        [*nsenter, f"--setuid={user}", f"--setgid={group}", *command],
        env=env,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr + container.log.read_text()
    return result.stdout


def test_image_runs_member_with_tls_and_backups(image: dict[str, str], tmp_path: Path) -> None:
    address = f"127.0.0.1:{find_free_port_pair()}"
    archive = "file:///data/backups"
    with run_container(
        tmp_path, image, "up", "--listen", address, "--backup-to", archive
    ) as container:
        wait_for(container.make_log_probe("kvorum up --join"), f"join token: see {container.log}")
        exec_in_container(container, image, *json.loads(read_instruction("RUN")))
        ctl = "KVORUM_DIR=/data kvorumctl --command-timeout=60s"
        for command in ("put a 1", "defrag", "backup now", "backup test", "snapshot save /data/db"):
            exec_in_container(container, image, "sh", "-c", f"{ctl} {command}")
        assert "Writes work" in exec_in_container(
            container, image, "sh", "-c", f"{ctl} doctor || true"
        )
        exec_in_container(
            container, image, "kvorumutl", "restore", archive, "--data-dir=/data/restored"
        )
        container.stop()
    dpkg_status = Path(image["IMAGE"], "var/lib/dpkg/status").read_text()
    assert "Package: libc6\n" in dpkg_status
    assert "Package: libssl" in dpkg_status


def test_image_runs_pod_start_script(image: dict[str, str], tmp_path: Path) -> None:
    """The second pod joins and is promoted, which exercises the commands in the script.

    The test also runs `sleep` directly, because the script's promotion loop needs that command but
    would not report an error if it were missing.
    """
    stateful_set = next(yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_text()))
    (spec,) = stateful_set["spec"]["template"]["spec"]["containers"]
    client_ports, peer_ports = [free_port(), free_port()], [free_port(), free_port()]

    def run_pod(ordinal: int) -> AbstractContextManager[Container]:
        name = f"kvorum-{ordinal}"
        script = re.sub(
            ":2379|:2380",
            lambda port: f":{client_ports[0] if port[0] == ':2379' else peer_ports[ordinal]}",
            spec["args"][0],
        )
        env = {
            "HOSTNAME": name,
            "ETCD_NAME": name,
            "ETCD_LISTEN_CLIENT_URLS": f"http://127.0.0.1:{client_ports[ordinal]}",
            "ETCD_ADVERTISE_CLIENT_URLS": f"http://{name}.kvorum:{client_ports[ordinal]}",
            "ETCD_LISTEN_PEER_URLS": f"http://127.0.0.1:{peer_ports[ordinal]}",
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{name}.kvorum:{peer_ports[ordinal]}",
            "ETCD_INITIAL_CLUSTER": f"kvorum-0=http://kvorum-0.kvorum:{peer_ports[0]}",
        }
        return run_container(tmp_path / name, image | env, script, entrypoint=spec["command"])

    with run_pod(0) as first:
        wait_for(
            lambda: accepts_writes(first, f"127.0.0.1:{client_ports[0]}"),
            "successful write",
            timeout=60,
        )
        with run_pod(1) as second:
            wait_for(
                first.make_log_probe("promote member"), f"promotion: see {second.log}", timeout=60
            )
            exec_in_container(second, image, "sleep", "0")
