"""Heavy clients behind HAProxy and nginx, with the configurations in deploy/."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.free_ports import free_port
from harness.grpc_client import PUT, RANGE, GrpcClient
from harness.member_process import MemberFactory, MemberProcess
from harness.prerequisites import require_prerequisite
from harness.process_cluster import start_cluster
from harness.user_project import ROOT
from tests.interop.heavy_clients.deployment import CLIENT_TIMEOUT_SECONDS, assert_stable
from tests.interop.heavy_clients.test_go_client import DISTANT_FLAGS, run_load
from tests.interop.heavy_clients.test_grpcio_client import (
    LARGE_VALUE,
    puts_on_one_connection,
    run_in_threads,
)

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("balancer", ["haproxy", "nginx"])]

CONFIGS = {"haproxy": ROOT / "deploy/haproxy.cfg", "nginx": ROOT / "deploy/nginx.conf"}
GO_LOADS = [
    "puts-one-connection --size=60",
    "watches --size=2000",
    "streams --size=90",
    "leases-on-one-stream --size=2000",
    "keep-alive-once --size=1500",
]


def read_documented_config(balancer: str, endpoint: str, cluster: Sequence[MemberProcess]) -> str:
    """Return the configuration with local addresses, and only as many members as exist."""
    config = CONFIGS[balancer].read_text()
    config = config.replace("bind :2379", f"bind {endpoint}")
    config = config.replace("listen 2379 ", f"listen {endpoint} ")
    assert endpoint in config
    for number, member in enumerate(cluster, start=1):
        config = config.replace(f"10.0.0.{number}:2379", member.endpoint)
    return "".join(line for line in config.splitlines(keepends=True) if "10.0.0." not in line)


@contextmanager
def run_balancer(balancer: str, cluster: Sequence[MemberProcess], directory: Path) -> Iterator[str]:
    """Yield the endpoint of a load balancer in front of these members."""
    program = shutil.which(balancer, path=f"{os.environ['PATH']}:/usr/sbin")
    require_prerequisite(program is not None, f"{balancer} is missing: apt-get install {balancer}")
    endpoint, path = f"127.0.0.1:{free_port()}", directory / "balancer.conf"
    config = read_documented_config(balancer, endpoint, cluster)
    arguments = ["-db", "-f", path]
    if balancer == "nginx":
        # By default, it writes to the system's directories.
        modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{module}_temp_path nginx;" for module in modules)
        config = config.replace("http {", "http { access_log off;" + paths)
        config += "daemon off; master_process off; pid nginx.pid; error_log stderr;"
        arguments = ["-p", directory, "-e", "stderr", "-c", path]
    path.write_text(config)
    with subprocess.Popen([program, *arguments]) as process:
        try:
            GrpcClient(endpoint).wait_connected().close()
            yield endpoint
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("connections", "puts"),
    [
        (2, 20),
        *(
            pytest.param(*load, marks=pytest.mark.long)
            for load in [(1, 1000), (6, 100), (3, 300), (40, 20), (200, 3)]
        ),
    ],
)
def test_concurrent_large_puts(
    members: MemberFactory, server: Path, balancer: str, tmp_path: Path, connections: int, puts: int
) -> None:
    def connect_and_put(_: int) -> None:
        with GrpcClient(endpoint) as client:
            puts_on_one_connection(client, puts)

    member = members(server).start()
    with run_balancer(balancer, [member], tmp_path) as endpoint, assert_stable(member):
        run_in_threads(connections, connections, connect_and_put)


def test_cluster_serves_puts_lists_watches_and_leases(
    members: MemberFactory, server: Path, balancer: str, tmp_path: Path
) -> None:
    require_prerequisite(shutil.which("go") is not None, "Go toolchain not found")
    cluster = start_cluster([members(server, name=name) for name in "abc"], *DISTANT_FLAGS)

    def list_values(_: int) -> None:
        response = client.call(RANGE, key=b"v", range_end=b"w", timeout=CLIENT_TIMEOUT_SECONDS)
        assert [kv.value for kv in response.kvs] == [LARGE_VALUE] * 10

    with run_balancer(balancer, cluster, tmp_path) as endpoint, assert_stable(*cluster):
        for load in GO_LOADS:
            run_load(load, cluster[0], url=endpoint)
        with GrpcClient(endpoint) as client:
            for number in range(10):
                client.call(PUT, key=b"v%d" % number, value=LARGE_VALUE)
            run_in_threads(10, 10, list_values)


@pytest.mark.long
@pytest.mark.parametrize(
    "load", ["puts-one-connection --size=1000", "puts-own-connections --size=500"]
)
def test_go_client_puts_more_than_the_budget(
    members: MemberFactory, server: Path, balancer: str, tmp_path: Path, load: str
) -> None:
    require_prerequisite(shutil.which("go") is not None, "Go toolchain not found")
    member = members(server).start()
    with run_balancer(balancer, [member], tmp_path) as endpoint, assert_stable(member):
        run_load(load, member, url=endpoint)
