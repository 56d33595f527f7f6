"""A cluster of ``kvorum up`` lives through a bad year, on machines with different disk sizes."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from kvorum import Error
from tests.e2e.up.bad_year import (
    Traffic,
    find_number,
    raise_quota_as_advised,
    recover_as_advised,
    wait_until_backed_up,
)
from tests.harness.prerequisites import skip_unless
from tests.harness.s3_server import ProxiedS3Bucket, get_s3_environment
from tests.harness.simulated_hosts import SimulatedHost, SimulatedHostFactory

HostFactory = Callable[[str, str], SimulatedHost]


@pytest.fixture
def machine_with_disk(machines: SimulatedHostFactory) -> Iterator[HostFactory]:
    mounts = []

    def create(name: str, size: str) -> SimulatedHost:
        host = machines(name)
        os.mkdir(path := host.member_dir.path)
        command = ["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "disk", path]
        skip_unless(not subprocess.run(command, check=False).returncode, "cannot mount a tmpfs")
        mounts.append(path)
        return host

    yield create
    for path in mounts:
        subprocess.run(["umount", "--lazy", path], check=True)


def put(host: SimulatedHost, key: str, size: int = 0) -> int | None:
    # A new client each time, because a restored cluster has a new CA and a new password.
    with suppress(Error):
        if access := host.member_dir.load_access():
            with access.create_client() as db:
                return db.with_options(timeout=2).put(key, os.urandom(size))
    return None


def lose_disks(hosts: list[SimulatedHost]) -> None:
    for host in hosts:
        host.stop(signal.SIGKILL)
    for host in hosts:
        for path in Path(host.member_dir.path).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def issue_token(host: SimulatedHost) -> str:
    return re.findall(r"kv1\.\S+", host.run_ctl("member", "token"))[0]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_cluster_survives_bad_year(
    machine_with_disk: HostFactory, s3_bucket: ProxiedS3Bucket
) -> None:
    hosts = list(map(machine_with_disk, ("n1", "n2", "n3"), ("4g", "1g", "400m")))
    first, local = hosts[0], hosts[0].member_dir
    first.env |= get_s3_environment()
    archive = ["--backup-to", s3_bucket.url, "--restore-from", s3_bucket.url]

    def add_others() -> None:
        for host in hosts[1:]:
            host.up("--join", issue_token(first))

    with Traffic([partial(put, host) for host in hosts]) as traffic:
        first.up(*archive)
        assert "The archive has no backups" in first.output
        add_others()
        with first.make_client() as db:
            assert [status.quota for status in db.cluster.status()] == [1 << 30] * 3
        refusal = machine_with_disk("n4", "100m").expect_up_failure("--join", issue_token(first))
        assert "of disk space" in refusal
        assert "n4" not in first.run_ctl("member", "list")

        for host in hosts:
            host.stop()
            host.spawn_kvorum_up()
            host.wait_for_line("is ready")
        traffic.check(local)

        first.run_ctl("config", "set", "quota-backend-bytes", "8MiB")
        assert not all(put(first, f"/uploads/{number}", 300_000) for number in range(60))
        raise_quota_as_advised(local)
        traffic.check(local)
        quota = first.run_ctl("config", "get", "quota-backend-bytes")

        lose_disks(hosts[2:])
        hosts[2].up("--join", issue_token(first))
        traffic.check(local)

        lose_disks(hosts[1:])
        may_lose = traffic.revisions_after(recover_as_advised(local))
        traffic.check(local, may_lose)
        add_others()

        # The second loss comes before the restored cluster has backed up any changes.
        backed_up = wait_until_backed_up(local, traffic)
        for _ in range(2):
            # With several clusters in the archive, the operator has to name a key.
            key = re.findall(r"\b[0-9a-f]{64}\b", first.run_ctl("backup", "list"))[0]
            lose_disks(hosts)
            first.up(*archive, "--signed-by", key)
            announced = find_number(r"Restored the state .*\(revision (\d+)", first.output)
            assert announced >= backed_up
            backed_up = find_number(r"revisions continue at (\d+)", first.output)
            add_others()
            traffic.check(local, traffic.revisions_after(announced))
        assert first.run_ctl("config", "get", "quota-backend-bytes") == quota
    print(f"{len(traffic.writes)} writes, {len(traffic.given_up)} lost as announced")
