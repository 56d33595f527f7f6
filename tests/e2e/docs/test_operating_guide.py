"""Run the commands in docs/operations as scenarios. The commands are unchanged, except that
they use local addresses and directories."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.request import urlopen

import pytest
import yaml

from harness.doc_sections import read_command_blocks, read_first_column
from harness.grpc_client import PUT, GrpcClient
from harness.member_process import wait_for_exit_code
from harness.polling import wait_for
from harness.server_binaries import EtcdBinaries
from harness.user_project import ROOT

TLS_PAGE: Final = "operations/security.md"
ADDRESS_PREFIX: Final = "10.0.0."
PATH_PREFIX: Final = "/var/lib/"
MEMBER_ID_PATTERN: Final = re.compile(r"\b[0-9a-f]{16}\b")
TRANSIENT_ERRORS: Final = ("unhealthy cluster", "in sync with leader", "not enough started members")
"""Errors that go away on a retry. Some are described as temporary in the guide, and the others
occur just after a member starts."""
RETRY_TIMEOUT_SECONDS: Final = 30.0
QUOTA_BYTES: Final = 1_000_000


class LoopbackHosts:
    """Emulates each host in the guide with a loopback address and a directory."""

    def __init__(self, directory: Path, kvorum: Path, etcd35: EtcdBinaries) -> None:
        self.directory = directory
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self._network = f"127.{20 + os.getpid() % 200}.{os.getpid() // 200 % 250}."
        tools = (etcd35.etcdctl.parent, etcd35.etcdutl.parent, kvorum.parent)
        self._env = os.environ | {"PATH": os.pathsep.join([*map(str, tools), os.environ["PATH"]])}
        self._exports = ""

    def get_endpoint(self, number: int) -> str:
        return f"{self._network}{number}:2379"

    def localize_command(self, command: str, number: int = 1) -> str:
        """Replace the guide's addresses and directories in a command with local ones."""
        host_dir = self.directory / f"n{number}"
        host_dir.mkdir(exist_ok=True)
        return command.replace(ADDRESS_PREFIX, self._network).replace(PATH_PREFIX, f"{host_dir}/")

    def adapt_for_host(self, command: str, number: int) -> str:
        """Rewrite a command that the guide shows for host n1, so that it uses another host's name
        and address."""
        args = shlex.split(command)
        for index, arg in enumerate(args):
            if args[index - 1] != "--initial-cluster":
                args[index] = re.sub(r"^n1\b", f"n{number}", arg).replace(
                    f"{ADDRESS_PREFIX}1", f"{ADDRESS_PREFIX}{number}"
                )
        return shlex.join(args)

    def run(self, command: str) -> str:
        """Run a command, retrying on transient errors, and return its output. Variables set by an
        ``export`` command stay in effect for later commands."""
        if command.startswith("export "):
            self._exports += f"{self.localize_command(command)}\n"
            return ""
        result: subprocess.CompletedProcess[str] | None = None

        def try_command() -> bool:
            nonlocal result
            result = subprocess.run(
                ["bash", "-ec", self._exports + self.localize_command(command)],
                cwd=self.directory,
                env=self._env,
                capture_output=True,
                text=True,
                check=False,
            )
            if result.returncode and not any(text in result.stderr for text in TRANSIENT_ERRORS):
                raise AssertionError(f"{command}\n{result.stdout}{result.stderr}")
            return result.returncode == 0

        wait_for(try_command, command, timeout=RETRY_TIMEOUT_SECONDS)
        assert result is not None
        return result.stdout

    def start(self, command: str, number: int, variables: str = "") -> None:
        """Start a member. ``variables`` contains the environment variable assignments printed by
        ``member add``."""
        with (self.directory / f"n{number}.log").open("ab") as log:
            self.running[number] = subprocess.Popen(
                [
                    "bash",
                    "-c",
                    f"set -a\n{variables}\nexec {self.localize_command(command, number)}",
                ],
                cwd=self.directory,
                env=self._env,
                stdout=log,
                stderr=log,
            )

    def wait_ready(self, *numbers: int) -> None:
        """Poll /readyz, as the guide recommends for load balancers."""

        def is_ready(number: int) -> bool:
            try:
                with urlopen(f"http://{self.get_endpoint(number)}/readyz", timeout=5) as response:
                    return bool(response.status == 200)
            except OSError:
                return False

        for number in numbers:
            wait_for(lambda number=number: is_ready(number), f"n{number} to be ready")

    def kill(self, *numbers: int) -> None:
        for number in numbers:
            process = self.running.pop(number)
            process.kill()
            wait_for_exit_code(process, 10)


@pytest.fixture
def hosts(tmp_path: Path, kvorum: Path, etcd35: EtcdBinaries) -> Iterator[LoopbackHosts]:
    loopback_hosts = LoopbackHosts(tmp_path, kvorum, etcd35)
    yield loopback_hosts
    loopback_hosts.kill(*loopback_hosts.running)


def test_operating_guide_commands_work(hosts: LoopbackHosts) -> None:
    (start_command,), status = read_command_blocks(
        "operations/setup.md", "Create a cluster manually"
    )
    for number in (1, 2, 3):
        hosts.start(hosts.adapt_for_host(start_command, number), number)
    hosts.wait_ready(1, 2, 3)
    for command in status:
        hosts.run(command)
    hosts.run("etcdctl put k v")
    (traffic,), (space,) = read_command_blocks(
        "reference/monitoring.md", "Traffic and database growth"
    )
    assert json.loads(hosts.run(traffic))["lines"]
    # Space usage is computed from the backend, which may not have committed the key yet.
    wait_for(lambda: json.loads(hosts.run(space)).get("prefixes"), "key in the database")
    add_learner(hosts, start_command)
    replace_member(hosts, start_command)
    restore_backup(hosts, start_command)
    recover_from_full_quota(hosts)


def parse_member_id(text: str) -> str:
    """Return the member ID from a line of ``member add`` or ``member list`` output. IDs are printed
    without leading zeros."""
    match = re.match(r"(?:Member +)?([0-9a-f]+)[, ]", text)
    assert match, text
    return match[1]


def start_added_member(hosts: LoopbackHosts, start_command: str, add_output: str) -> None:
    """Start n4 with the variables that ``member add`` printed, as the guide describes."""
    variables = "\n".join(line for line in add_output.splitlines() if line.startswith("ETCD_"))
    assert 'ETCD_NAME="n4"' in variables
    hosts.start(
        re.sub(r"--(name|initial-\S*) \S+", "", hosts.adapt_for_host(start_command, 4)),
        4,
        variables,
    )


def add_learner(hosts: LoopbackHosts, start_command: str) -> None:
    (add, promote), _ = read_command_blocks("operations/setup.md", "With etcd's flags")
    add_output = hosts.run(add)
    start_added_member(hosts, start_command, add_output)
    hosts.run(MEMBER_ID_PATTERN.sub(parse_member_id(add_output), promote))


def replace_member(hosts: LoopbackHosts, start_command: str) -> None:
    """Kill n4, delete its data, and add it back as a new member."""
    _, (list_members, remove, add) = read_command_blocks("operations/setup.md", "With etcd's flags")
    hosts.kill(4)
    (lost,) = (line for line in hosts.run(list_members).splitlines() if " n4," in line)
    hosts.run(MEMBER_ID_PATTERN.sub(parse_member_id(lost), remove))
    shutil.rmtree(hosts.directory / "n4")
    start_added_member(hosts, start_command, hosts.run(add))
    wait_for(lambda: " n4," in hosts.run(list_members), "n4 in the member list")


def restore_backup(hosts: LoopbackHosts, start_command: str) -> None:
    """Take a backup, and restore it into a new cluster with a small quota."""
    save, (restore,) = read_command_blocks("operations/backups.md", "Save and restore a snapshot")
    for command in save:
        hosts.run(command)
    hosts.kill(*hosts.running)
    start_command = start_command.replace(f"{PATH_PREFIX}kvorum", f"{PATH_PREFIX}kvorum-new")
    for number in (1, 2, 3):
        hosts.run(
            hosts.adapt_for_host(restore, number).replace(
                PATH_PREFIX, f"{hosts.directory}/n{number}/"
            )
        )
        host_command = hosts.adapt_for_host(start_command, number)
        hosts.start(f"{host_command} --quota-backend-bytes {QUOTA_BYTES}", number)
    hosts.wait_ready(1, 2, 3)
    assert hosts.run("etcdctl get k --print-value-only") == "v\n"


def recover_from_full_quota(hosts: LoopbackHosts) -> None:
    ((*block,),) = read_command_blocks("operations/troubleshooting.md", "The database is full")
    with GrpcClient(hosts.get_endpoint(1)) as client:
        put = PUT.request(key=b"large", value=bytes(QUOTA_BYTES // 10)).SerializeToString()
        wait_for(lambda: "space exceeded" in client.call_raw(PUT.path, put).details, "quota error")
    assert "alarm:NOSPACE" in hosts.run("\n".join(block))
    assert hosts.run("etcdctl alarm list") == ""
    hosts.run("etcdctl put k w")


def test_tls_guide_commands_work(hosts: LoopbackHosts) -> None:
    (create_ca,), (issue_member,), (issue_client,) = read_command_blocks(
        TLS_PAGE, "Create the certificates"
    )
    ((start_command,),) = read_command_blocks(TLS_PAGE, "Start the members")
    hosts.run(create_ca)
    hosts.run(issue_client)
    for number in (1, 2, 3):
        hosts.run(hosts.adapt_for_host(issue_member, number))
        hosts.start(hosts.adapt_for_host(start_command, number), number)
    connect, enable_auth = read_command_blocks(TLS_PAGE, "Connect a client")
    for command in (*connect, *enable_auth):
        hosts.run(command)
    hosts.run(issue_member)  # rotates n1's certificate
    assert_other_certificates_are_refused(hosts, issue_member)
    renewed = ssl.PEM_cert_to_DER_cert((hosts.directory / "n1.pem").read_text())
    wait_for(lambda: fetch_server_certificate(hosts) == renewed, "the new certificate")
    assert hosts.run("etcdctl put k v") == "OK\n"


def assert_other_certificates_are_refused(hosts: LoopbackHosts, issue_member: str) -> None:
    """Use a certificate that differs from a member's only in its common name."""
    hosts.run(issue_member.replace("CN=member", "CN=web").replace("n1.", "web."))
    put = "ETCDCTL_CERT=web.pem ETCDCTL_KEY=web.key etcdctl put k v"
    assert "permission denied" in hosts.run(f"! {put} 2>&1")
    curl = f"curl --fail --cacert ca.pem https://{ADDRESS_PREFIX}1"
    hosts.run(f"{curl}:2380/version --cert n2.pem --key n2.key")
    hosts.run(f"! {curl}:2380/version --cert web.pem --key web.key")
    hosts.run(f"! {curl}:2379/version")


def fetch_server_certificate(hosts: LoopbackHosts) -> bytes | None:
    context = ssl.create_default_context(cafile=hosts.directory / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default from Python 3.13 on
    context.load_cert_chain(hosts.directory / "root.pem", hosts.directory / "root.key")
    host, port = hosts.get_endpoint(1).split(":")
    with (
        socket.create_connection((host, int(port)), RETRY_TIMEOUT_SECONDS) as connection,
        context.wrap_socket(connection, server_hostname=host) as tls_connection,
    ):
        return tls_connection.getpeercert(binary_form=True)


@pytest.mark.parametrize(
    ("severity", "title"), [("critical", "Critical alerts"), ("warning", "Warnings")]
)
def test_monitoring_guide_lists_every_alert(severity: str, title: str) -> None:
    (group,) = yaml.safe_load((ROOT / "deploy/prometheus-rules.yaml").read_text())["groups"]
    alerts = {rule["alert"] for rule in group["rules"] if rule["labels"]["severity"] == severity}
    assert set(read_first_column("reference/monitoring.md", title)) == alerts
