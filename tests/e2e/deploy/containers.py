"""Runs members in containers, with the options that deploy/README.md recommends."""

from __future__ import annotations

import json
import re
import resource
import secrets
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import grpc

from harness.free_ports import find_free_port_pair
from harness.grpc_client import AUTHENTICATE, GrpcClient
from harness.polling import wait_for
from harness.user_project import ROOT
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum.client import Client, OutcomeUnknown, Unavailable
from tests.e2e.deploy.container_images import run_podman

PODMAN_OPTIONS: Final = (
    "--read-only-tmpfs=false",  # Docker does not add a writable /tmp either
    "--ulimit=nproc=4096",  # the default exceeds the hard limit of some machines
    "--log-driver=k8s-file",
    "--cgroup-parent=.",  # this and the next keep containers within the limits of the test run
    "--cgroups=no-conmon",
)


def read_documented_options(name: str) -> list[str]:
    """Return the options of ``docker run``, for a container and a volume with this name."""
    text = (ROOT / "deploy" / "README.md").read_text().replace("\\\n", "")
    (options,) = re.findall(r"docker run (-d .*) kvorum up$", text, re.MULTILINE)
    # Not even root may raise the hard limit on every machine.
    max_files = min(65536, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    return options.replace("kvorum", name).replace("nofile=65536", f"nofile={max_files}").split()


class Container:
    """A member's container and volume. The container can be replaced without losing the volume."""

    def __init__(self, directory: Path) -> None:
        self.name = f"kvorum-test-{secrets.token_hex(4)}"
        self.port = find_free_port_pair()
        self.peer_port = self.port + 1
        self.address = f"127.0.0.1:{self.port}"
        self.log = directory / f"{self.name}.log"
        run_podman("volume", "create", self.name)
        self.volume = Path(run_podman("volume", "inspect", "--format={{.Mountpoint}}", self.name))
        self.ca_file = self.volume / "tls" / "authority.pem"

    def run(self, *arguments: str) -> None:
        """Create and start the container. Pass any further options, the image and its arguments."""
        self.log.write_text("")
        options = (*read_documented_options(self.name), *PODMAN_OPTIONS)
        run_podman("run", *options, f"--log-opt=path={self.log}", *arguments)

    def up(self, image: str, *flags: str) -> None:
        """Set up a new member, and wait until it can vote."""
        self.run(image, "up", "--listen", self.address, "--name", self.name, *flags)
        self.wait_for_log("kvorum up --join kv")

    def wait_for_log(self, text: str) -> None:
        wait_for(lambda: text in self.log.read_text(), f"{text!r} in {self.log}")

    def wait_until_serving(self) -> None:
        """Wait for a write to succeed."""

        def try_write() -> int | None:
            with connect(self) as db, suppress(Unavailable, OutcomeUnknown):
                return db.put("greeting", "hello")
            return None

        wait_for(try_write, f"a write to {self.name}")

    def execute(self, *command: str) -> str:
        return run_podman("exec", self.name, *command)

    def read_file(self, path: str) -> str:
        return self.execute("python", "-c", f"print(open({path!r}).read())")

    def inspect(self) -> Any:
        return json.loads(run_podman("container", "inspect", self.name))[0]

    @property
    def pid(self) -> int:
        """The host's PID for the container's first process."""
        pid: int = self.inspect()["State"]["Pid"]
        assert pid, f"{self.name} is not running"
        return pid

    def count_oom_kills(self) -> int:
        """Return how many processes were killed for lack of memory, such as the sidecar."""
        cgroups = Path(f"/proc/{self.pid}/cgroup").read_text()
        if version1 := re.search(r":memory:/(.*)", cgroups):
            events = Path("/sys/fs/cgroup/memory", version1[1], "memory.oom_control")
        else:
            events = Path("/sys/fs/cgroup", cgroups.partition("0::/")[2].strip(), "memory.events")
        return int(re.findall(r"oom_kill (\d+)", events.read_text())[0])

    @property
    def admin(self) -> AdminConnectionSettings:
        settings = MemberDir(str(self.volume)).load_access()
        assert settings is not None
        return settings

    def connect_grpc(self) -> GrpcClient:
        return GrpcClient(self.address, grpc.ssl_channel_credentials(self.ca_file.read_bytes()))

    def log_in(self) -> Any:
        """Return the response to the administrator's login."""
        with self.connect_grpc() as client:
            return client.call(AUTHENTICATE, name=self.admin.user, password=self.admin.password)

    def create_tls_context(self) -> ssl.SSLContext:
        """Return a client context with the member's certificate, which the peer port requires."""
        context = ssl.create_default_context(cafile=self.ca_file)
        context.load_cert_chain(self.volume / "tls/member.pem")
        return context

    def stop_and_remove(self) -> None:
        """Stop the container gracefully and remove it, but keep its volume."""
        run_podman("stop", self.name)
        assert self.inspect()["State"]["ExitCode"] == 0
        run_podman("rm", self.name)

    def destroy(self) -> None:
        """Kill the container, and delete its volume except for a copy of the log."""
        run_podman("rm", "--force", "--ignore", "--time=0", self.name)
        with suppress(FileNotFoundError):
            self.log.with_suffix(".member.log").write_text((self.volume / "kvorum.log").read_text())
        run_podman("volume", "rm", "--force", self.name)


def connect(*members: Container) -> Client:
    urls, admin = [f"https://{member.address}" for member in members], members[0].admin
    return Client(urls, user=admin.user, password=admin.password, cacert=members[0].ca_file)
