"""Build the container image with Podman, and run members as deploy/README.md describes.

`make test-image` runs these tests, and prints the measurements. They fail if a process is killed
for lack of memory. They need root, Go, and Debian's packages podman, runc and debootstrap.
"""

from __future__ import annotations

import itertools
import os
import random
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from fuzz.boundary_values import LARGE_PREFIX
from fuzz.fixtures.populated_member import populate_keys
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.targets.request_floods import (
    ClientFloodTarget,
    FloodCase,
    FloodClientBehavior,
    PeerFloodTarget,
)
from harness.grpc_client import RANGE, WATCH_PATH
from harness.heavyload import build_heavyload
from harness.polling import wait_for
from kvorum._wire.pb import etcdserverpb as pb
from scripts.release import find_previous_release
from tests.e2e.deploy.container_images import (
    build_current_image,
    build_previous_image,
    run_command,
    run_podman,
)
from tests.e2e.deploy.containers import Container, connect
from tests.e2e.upgrade.test_upgrade import WriteLoadGenerator
from tests.interop.heavy_clients.deployment import sample_memory
from tests.interop.heavy_clients.test_go_client import LOADS

pytestmark = [pytest.mark.long, pytest.mark.root, pytest.mark.timeout(func_only=True)]

ContainerFactory = Callable[[], Container]


@pytest.fixture(scope="module")
def image() -> str:
    assert os.geteuid() == 0, "these tests require root"
    for program in ("podman", "runc", "debootstrap", "go"):
        assert shutil.which(program), f"these tests require {program}"
    return build_current_image()


@pytest.fixture(scope="module")
def previous_image() -> str:
    return build_previous_image(find_previous_release())


@pytest.fixture
def containers(tmp_path: Path) -> Iterator[ContainerFactory]:
    def create_container() -> Container:
        container = Container(tmp_path)
        stack.callback(container.destroy)
        return container

    with ExitStack() as stack:
        yield create_container


@pytest.fixture
def cluster(containers: ContainerFactory, image: str) -> list[Container]:
    return start_cluster(containers, image)


def start_cluster(containers: ContainerFactory, image: str) -> list[Container]:
    """Start three members, each with the token from the previous one's log. The first one leads."""
    cluster, join_flags = [containers() for _ in range(3)], []
    for member in cluster:
        member.up(image, *join_flags)
        join_flags = re.findall(r"--join kv\S+", member.log.read_text())[0].split()
    return cluster


@contextmanager
def assert_survives(cluster: list[Container]) -> Iterator[None]:
    """Check that no process runs out of memory, and that all members serve after the block."""
    try:
        with sample_memory([member.pid for member in cluster]):
            yield
            for member in cluster:
                member.wait_until_serving()
    finally:
        for member in cluster:
            assert member.inspect()["RestartCount"] == 0, f"{member.name} was killed or has failed"
            assert member.count_oom_kills() == 0


@contextmanager
def assert_no_write_is_lost(cluster: list[Container]) -> Iterator[WriteLoadGenerator]:
    """Write during the block. Then check that every member has all acknowledged writes."""
    with connect(*cluster) as db, (load := WriteLoadGenerator(db)).running():
        load.wait_for_writes(500)
        yield load
    for member in cluster:
        with connect(member) as db:
            stored = {entry.key: entry.mod_revision for entry in db.range(prefix="load/")}
        assert load.acknowledged.items() - stored.items() == set()
    print(f"{len(load.acknowledged)} writes succeeded, and {len(load.failures)} failed")


def test_member_is_compiled_and_confined(containers: ContainerFactory, image: str) -> None:
    member = containers()
    member.up(image)
    assert "To choose its password, run: kvorumctl user passwd root" in member.log.read_text()
    member.execute("python", "-c", "import kvorum.compiled_modules as m; assert m.is_compiled()")
    status = member.read_file("/proc/1/status")
    for line in ("Uid:\t65532\t", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"):
        assert line in status
    assert "Read-only file system" in member.execute("sh", "-c", "(: >/file) 2>&1 || true")
    # If the host did not enforce the memory limit, the heavy clients and floods would prove little.
    for mib, kills in ((350, 0), (512, 1)):
        member.execute("sh", "-c", f"python -c 'b\"x\" * ({mib} << 20)' || true")
        assert member.count_oom_kills() == kills


def test_member_starts_and_stops(containers: ContainerFactory, image: str) -> None:
    print(f"image: {int(run_podman('inspect', '--format={{.Size}}', image)) / 1e6:.0f} MB")
    member = containers()
    for volume, start in (("new", member.up), ("existing", lambda tag: member.run(tag, "up"))):
        started_at = time.monotonic()
        start(image)
        member.wait_until_serving()
        print(f"first write on the {volume} volume: after {time.monotonic() - started_at:.1f} s")
        member.stop_and_remove()


def test_image_has_tools_and_package_records(containers: ContainerFactory, image: str) -> None:
    member, archive = containers(), "file:///data/backups"
    member.up(image, "--backup-to", archive)
    for command in ("put a 1", "defrag", "backup now", "backup test", "snapshot save /data/db"):
        member.execute("kvorumctl", "--command-timeout=60s", *command.split())
    diagnosis = member.execute("sh", "-c", "kvorumctl --command-timeout=60s doctor || true")
    assert "Last backup" in diagnosis
    member.execute("kvorumutl", "restore", archive, "--data-dir=/data/restored")
    for package in ("libc6", "libssl"):
        assert f"Package: {package}" in member.read_file("/var/lib/dpkg/status")


def test_cluster_serves_heavy_clients(cluster: list[Container]) -> None:
    # A thousand hashes would take too long once the other loads have filled the database.
    loads = sorted(LOADS, key=lambda load: not load.startswith("hashes"))
    for load, member in zip(loads, itertools.cycle(cluster)):
        print(load)
        scenario, *flags = load.split()
        flags += [f"--cacert={member.ca_file}", f"--token={member.log_in().token}"]
        with assert_survives(cluster):
            run_command(build_heavyload(), scenario, f"https://{member.address}", *flags)


def send_floods(cluster: list[Container], floods: Iterable[FloodCase]) -> None:
    """Fill the database, and flood the members in turn."""
    with cluster[0].connect_grpc() as client:
        populate_keys(client, [("token", cluster[0].log_in().token)])
    for flood, member in zip(floods, itertools.cycle(cluster)):
        print(flood)
        login = member.log_in()
        server = SimpleNamespace(
            port=member.port,
            peer_port=member.peer_port,
            cluster_id=login.header.cluster_id,
            tokens={"root": login.token},
        )
        with assert_survives(cluster):
            flood.run(server, member.create_tls_context())


def test_cluster_survives_floods_that_fill_the_budget(cluster: list[Container]) -> None:
    """Most random floods need little memory. These are known to need the most."""
    read = pb.RangeRequest(key=LARGE_PREFIX + b"000000").SerializeToString()
    watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a")).SerializeToString()
    flood = partial(FloodCase, user="root", connections=300, repeats=1000, seconds=30)
    floods = (
        flood(RANGE.path, read, behavior=FloodClientBehavior.IGNORES),
        flood(RANGE.path, read, behavior=FloodClientBehavior.STOPS_SHORT),
        flood(WATCH_PATH, watch),
    )
    send_floods(cluster, floods)


def test_cluster_survives_random_floods(cluster: list[Container], seed: int) -> None:
    rng = random.Random(seed)
    generators = [ClientFloodTarget().generate_case] * 30 + [PeerFloodTarget().generate_case] * 9
    send_floods(cluster, (generate(ReplayableRandomSource(rng)) for generate in generators))


def test_killed_containers_are_restarted(cluster: list[Container]) -> None:
    """The engine repeats the original command, including a join token that has been used."""
    with assert_no_write_is_lost(cluster):
        for member in cluster:
            os.kill(member.pid, signal.SIGKILL)  # `podman kill` would disable the restart policy
            wait_for(lambda member=member: member.inspect()["RestartCount"] == 1, "the restart")
            member.wait_until_serving()


def test_member_with_lost_volume_is_replaced(cluster: list[Container], image: str) -> None:
    lost, survivor, _ = cluster
    with assert_no_write_is_lost(cluster):
        lost.destroy()
        survivor.wait_until_serving()
        token = survivor.execute("kvorumctl", "member", "token")
        lost.up(image, "--join", token, "--replace", lost.name)
    with connect(lost) as db:
        assert [member.learner for member in db.cluster.members()] == [False] * 3


def test_cluster_is_upgraded_and_rolled_back(
    containers: ContainerFactory, image: str, previous_image: str
) -> None:
    cluster = start_cluster(containers, previous_image)
    with assert_no_write_is_lost(cluster) as load:
        for target in (image, previous_image):
            for member in cluster:
                member.stop_and_remove()
                member.run(target, "up")
                member.execute("kvorumctl", "endpoint", "health", "--cluster", "--wait", "1m")
                load.wait_for_writes(100)
