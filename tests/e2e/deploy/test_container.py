"""A member in namespaces, as in a container of deploy/Containerfile: process 1, no root, and a file
system that is read-only but for /data. Most tests use this machine's own system instead of the
image. Those with ``--long`` assemble the image's files from this machine's."""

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
from tests.harness.member import OURS, ended
from tests.harness.need import allow
from tests.harness.ports import free_port, two_free_ports
from tests.harness.project import ROOT
from tests.harness.wait import wait_for

CONTAINERFILE: Final = ROOT / "deploy" / "Containerfile"

RUN: Final = """
set -eu
root=$1 data=$2 user=$3; shift 3
if [ -n "$IMAGE" ]; then
    mount --bind "$IMAGE" "$root"
else
    mount -t tmpfs -o mode=755 tmpfs "$root"
fi
for folder in /dev $READABLE; do
    mkdir -p "$root$folder"
    mount --bind "$folder" "$root$folder"
    mount -o remount,bind,ro "$root$folder"
done
mkdir -p "$root/proc" "$root/data"
mount -t proc proc "$root/proc"
mount --bind "$data" "$root/data"
mount -o remount,bind,ro "$root"
exec chroot --userspec="$user" "$root" "$@"
"""
"""Makes the root of the file system, and becomes the program in it."""


def instruction(word: str) -> str:
    """What the last stage has behind this word."""
    return re.findall(f"^{word} (.*)$", CONTAINERFILE.read_text(), re.MULTILINE)[-1]


class Container(NamedTuple):
    """One that runs. ``log`` is what it prints."""

    process: subprocess.Popen[bytes]
    log: Path

    @property
    def first(self) -> int:
        """Its process 1, as it is known outside."""
        pid = self.process.pid
        (child,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return int(child)

    def check(self) -> None:
        assert self.process.poll() is None, self.log.read_text()

    def has_said(self, text: str) -> Callable[[], bool]:
        def found() -> bool:
            self.check()
            return text in self.log.read_text()

        return found

    def stop(self) -> None:
        """As ``docker stop``."""
        os.kill(self.first, signal.SIGTERM)
        assert ended(self.process, 30) == 0, self.log.read_text()


def serves(made: Container, url: str) -> bool:
    made.check()
    with Client(url, timeout=1) as db, suppress(Unavailable, OutcomeUnknown):
        db.put("greeting", "hello")
        return True
    return False


@contextmanager
def container(
    folder: Path, settings: dict[str, str], *words: str, entrypoint: list[str] | None = None
) -> Iterator[Container]:
    """What ``docker run`` starts with these variables and words."""
    folder.mkdir(exist_ok=True)
    unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
    tried = subprocess.run([*unshare, "mount", "-t", "tmpfs", "tmpfs", folder], check=False)
    allow(tried.returncode == 0, "this machine does not let us make namespaces with mounts")
    user = instruction("USER")
    data, root = folder / "data", folder / "root"
    root.mkdir()
    data.mkdir()
    os.chown(data, *map(int, user.split(":")))
    own = dict(word.split("=", 1) for word in shlex.split(instruction("ENV"))) | {
        "PATH": f"{OURS.parent}:/usr/sbin:/usr/bin:/bin",
        "READABLE": f"/usr /lib /lib64 /bin /etc {sys.base_prefix} {ROOT}",
        "IMAGE": "",
    }
    program = [*(entrypoint or json.loads(instruction("ENTRYPOINT"))), *words]
    command = [*unshare, "sh", "-c", RUN, "sh", root, data, user, *program]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(command, env=own | settings, stdout=log, stderr=log)
    try:
        yield Container(process, folder / "log")
    finally:
        process.kill()
        process.wait()


def test_a_member_runs_as_in_a_container(tmp_path: Path) -> None:
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    settings = {
        "ETCD_LISTEN_CLIENT_URLS": client,
        "ETCD_ADVERTISE_CLIENT_URLS": client,
        "ETCD_LISTEN_PEER_URLS": peer,
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer,
        "ETCD_INITIAL_CLUSTER": f"default={peer}",
    }
    with container(tmp_path, settings) as made:
        wait_for(lambda: serves(made, client), f"a member: see {made.log}")
        status = Path(f"/proc/{made.first}/status").read_text()
        user = instruction("USER").partition(":")[0]
        assert re.search(r"^NSpid:.*\t1$", status, re.MULTILINE)
        assert re.search(rf"^Uid:\t{user}\t", status, re.MULTILINE)
        made.stop()


def test_kvorum_up_in_a_container(tmp_path: Path) -> None:
    """It makes all its files there, and `docker logs` has the password and the token."""
    address = f"127.0.0.1:{two_free_ports()}"
    with container(tmp_path, {}, "up", "--listen", address) as made:
        wait_for(made.has_said("kvorum up --join"), f"a token: see {made.log}")
        assert "Created the cluster's root user with password" in made.log.read_text()
        made.stop()


def copied() -> Iterator[tuple[list[str], str]]:
    """Yield the sources and the target of each COPY from the repository."""
    for line in re.findall("^COPY (?!--from)(.*)$", CONTAINERFILE.read_text(), re.MULTILINE):
        *sources, target = line.split()
        yield sources, target


def test_the_build_context_is_exactly_what_is_copied() -> None:
    sources = {source for names, _ in copied() for source in names}
    assert [source for source in sources if not (ROOT / source).exists()] == []
    rules = (ROOT / ".dockerignore").read_text().splitlines()
    assert {rule[1:] for rule in rules if rule.startswith("!")} == sources


@pytest.fixture(scope="module")
def image(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Run the build stage on this machine, without compiling, and return the settings with which
    `container` uses the result."""
    allow(pytestconfig.getoption("long"), "requires --long")
    allow(os.geteuid() == 0 and bool(shutil.which("dpkg-query")), "requires root on Debian")
    folder = tmp_path_factory.mktemp("image")
    source, root, environment = folder / "source", folder / "rootfs", folder / "kvorum"
    source.mkdir()
    built = shutil.ignore_patterns("*.so", "_compiled.txt", "__pycache__", "*.egg-info", "build")
    for names, target in copied():
        for name in names:
            if (ROOT / name).is_dir():
                shutil.copytree(ROOT / name, source / target, symlinks=True, ignore=built)
            else:
                shutil.copy(ROOT / name, source / target)
    text = CONTAINERFILE.read_text().replace("\\\n", "").replace("COMPILE=1", "COMPILE=0")
    text = text.replace("/opt/kvorum", str(environment)).replace(" /rootfs", f" {root}")
    env = os.environ | {"PATH": f"{sys.base_prefix}/bin:{os.environ['PATH']}"}
    for step in re.findall(r"^RUN (?!apt-get|\[)(.*)$", text, re.MULTILINE):
        subprocess.run(step, shell=True, cwd=source, env=env, check=True)
    # A container engine provides this file.
    (root / "etc/hosts").write_text("127.0.0.1 kvorum-client kvorum-0.kvorum kvorum-1.kvorum\n")
    return {
        "IMAGE": str(root),
        "READABLE": "",
        "PATH": f"{environment}/bin:/usr/sbin:/usr/bin:/bin",
    }


def run_in(made: Container, image: dict[str, str], *command: str) -> str:
    """As ``docker exec``."""
    user, group = instruction("USER").split(":")
    enter = ["nsenter", f"--target={made.first}", "--mount", "--pid", "--root", "--wd"]
    env = {"PATH": image["PATH"], "TMPDIR": "/data"}
    done = subprocess.run(
        [*enter, f"--setuid={user}", f"--setgid={group}", *command],
        env=env,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr + made.log.read_text()
    return done.stdout


def test_the_image_runs_a_member_with_tls_and_backups(
    image: dict[str, str], tmp_path: Path
) -> None:
    address = f"127.0.0.1:{two_free_ports()}"
    archive = "file:///data/backups"
    with container(tmp_path, image, "up", "--listen", address, "--backup-to", archive) as made:
        wait_for(made.has_said("kvorum up --join"), f"a token: see {made.log}")
        run_in(made, image, *json.loads(instruction("RUN")))
        ctl = "KVORUM_DIR=/data kvorumctl --command-timeout=60s"
        for command in ("put a 1", "defrag", "backup now", "backup test", "snapshot save /data/db"):
            run_in(made, image, "sh", "-c", f"{ctl} {command}")
        assert "Writes work" in run_in(made, image, "sh", "-c", f"{ctl} doctor || true")
        run_in(made, image, "kvorumutl", "restore", archive, "--data-dir=/data/restored")
        made.stop()
    records = Path(image["IMAGE"], "var/lib/dpkg/status").read_text()
    assert "Package: libc6\n" in records
    assert "Package: libssl" in records


def test_the_image_runs_the_start_script_of_a_pod(image: dict[str, str], tmp_path: Path) -> None:
    """The second pod joins and gets its vote, which takes every program that the script uses."""
    pods = next(yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_text()))
    (spec,) = pods["spec"]["template"]["spec"]["containers"]
    clients, peers = [free_port(), free_port()], [free_port(), free_port()]

    def pod(number: int) -> AbstractContextManager[Container]:
        name = f"kvorum-{number}"
        script = re.sub(
            ":2379|:2380",
            lambda port: f":{clients[0] if port[0] == ':2379' else peers[number]}",
            spec["args"][0],
        )
        settings = {
            "HOSTNAME": name,
            "ETCD_NAME": name,
            "ETCD_LISTEN_CLIENT_URLS": f"http://127.0.0.1:{clients[number]}",
            "ETCD_ADVERTISE_CLIENT_URLS": f"http://{name}.kvorum:{clients[number]}",
            "ETCD_LISTEN_PEER_URLS": f"http://127.0.0.1:{peers[number]}",
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{name}.kvorum:{peers[number]}",
            "ETCD_INITIAL_CLUSTER": f"kvorum-0=http://kvorum-0.kvorum:{peers[0]}",
        }
        return container(tmp_path / name, image | settings, script, entrypoint=spec["command"])

    with pod(0) as first:
        wait_for(lambda: serves(first, f"127.0.0.1:{clients[0]}"), "a member", timeout=60)
        with pod(1) as second:
            wait_for(first.has_said("promote member"), f"a vote: see {second.log}", timeout=60)
            run_in(second, image, "sleep", "0")  # the script hides the errors of its last loop
