"""A cluster of ``kvorum up`` lives through a bad year, on machines with different disk sizes.

The members advertise their host names, and have Debian's hosts file. Each restart gives a machine a
new IP address, which the name server only returns after a delay.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import pytest

from harness.named_machines import Lan
from harness.prerequisites import skip_unless
from harness.s3_server import get_s3_environment
from harness.simulated_hosts import SimulatedHost
from kvorum import Error
from tests.e2e.up.bad_year import (
    Traffic,
    find_number,
    raise_quota_as_advised,
    recover_as_advised,
    wait_until_backed_up,
)


class MovingHost(SimulatedHost):
    """A host with its own disk, which gets a new IP address whenever its member starts again."""

    def __init__(self, directory: Path, lan: Lan, disk_size: str) -> None:
        super().__init__(directory, directory.name)
        os.mkdir(path := self.member_dir.path)
        command = ["mount", "-t", "tmpfs", "-o", f"size={disk_size},mode=700", "disk", path]
        skip_unless(not subprocess.run(command, check=False).returncode, "cannot mount a tmpfs")
        self.machine = lan.add_machine(self.name)

    @property
    def flags(self) -> list[str]:
        return ["--advertise", self.name, "--data-dir", self.member_dir.path]

    def spawn_kvorum(self, *args: str) -> None:
        if self.process is not None:
            self.machine.move()
        self.machine.call(super().spawn_kvorum, *args)

    def run_ctl(self, *args: str, code: int = 0) -> str:
        return self.machine.call(super().run_ctl, *args, code=code)

    def close(self) -> None:
        if self.process is not None:
            self.stop(signal.SIGKILL)
        print(f"--- {self.name}\n{self.output}")
        subprocess.run(["umount", "--lazy", self.member_dir.path], check=True)


HostFactory = Callable[[str, str], MovingHost]


@pytest.fixture
def machine_with_disk(lan: Lan, tmp_path: Path) -> Iterator[HostFactory]:
    with ExitStack() as hosts:
        yield lambda name, size: hosts.enter_context(
            closing(MovingHost(tmp_path / name, lan, size))
        )


def put(host: SimulatedHost, key: str, size: int = 0) -> int | None:
    # A new client each time, because a restored cluster has a new CA and a new password.
    with suppress(Error):
        if access := host.member_dir.load_access():
            with access.create_client() as db:
                return db.with_options(timeout=2).put(key, os.urandom(size))
    return None


def fetch_quotas(host: SimulatedHost) -> list[int]:
    with host.make_client() as db:
        return [status.quota for status in db.cluster.status()]


def restart_together(hosts: list[MovingHost], signum: int) -> None:
    for host in hosts:
        host.stop(signum)
    for host in hosts:
        host.spawn_kvorum_up()
    for host in hosts:
        host.wait_for_line("is ready")


def lose_disks(hosts: list[MovingHost]) -> None:
    for host in hosts:
        host.stop(signal.SIGKILL)
    for host in hosts:
        for path in Path(host.member_dir.path).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def issue_token(host: SimulatedHost) -> str:
    return re.findall(r"kv1\.\S+", host.run_ctl("member", "token"))[0]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_cluster_survives_bad_year(machine_with_disk: HostFactory, lan_bucket_url: str) -> None:
    hosts = list(map(machine_with_disk, ("n1", "n2", "n3"), ("4g", "1g", "400m")))
    first, local, on_first = hosts[0], hosts[0].member_dir, hosts[0].machine.call
    first.env |= get_s3_environment()
    archive = ["--backup-to", lan_bucket_url, "--restore-from", lan_bucket_url]

    def add_others() -> None:
        for host in hosts[1:]:
            host.up("--join", issue_token(first))

    with Traffic([partial(host.machine.call, put, host) for host in hosts]) as traffic:
        first.up(*archive)
        assert "The archive has no backups" in first.output
        add_others()
        assert on_first(fetch_quotas, first) == pytest.approx([1 << 30] * 3, rel=0.1)
        refusal = machine_with_disk("n4", "100m").expect_up_failure("--join", issue_token(first))
        assert "of disk space" in refusal
        assert "n4" not in first.run_ctl("member", "list")

        for host in hosts:
            restart_together([host], signal.SIGTERM)
        on_first(traffic.check, local)
        restart_together(hosts, signal.SIGKILL)
        on_first(traffic.check, local)

        first.run_ctl("config", "set", "quota-backend-bytes", "8MiB")
        assert not all(on_first(put, first, f"/uploads/{number}", 300_000) for number in range(60))
        on_first(raise_quota_as_advised, local)
        on_first(traffic.check, local)
        quota = first.run_ctl("config", "get", "quota-backend-bytes")

        lose_disks(hosts[2:])
        hosts[2].up("--join", issue_token(first))
        on_first(traffic.check, local)

        lose_disks(hosts[1:])
        may_lose = traffic.revisions_after(on_first(recover_as_advised, local))
        on_first(traffic.check, local, may_lose)
        add_others()

        # The second loss comes before the restored cluster has backed up any changes.
        backed_up = on_first(wait_until_backed_up, local, traffic)
        for _ in range(2):
            # With several clusters in the archive, the operator has to name a key.
            key = re.findall(r"\b[0-9a-f]{64}\b", first.run_ctl("backup", "list"))[0]
            lose_disks(hosts)
            first.up(*archive, "--signed-by", key)
            announced = find_number(r"Restored the state .*\(revision (\d+)", first.output)
            assert announced >= backed_up
            backed_up = find_number(r"revisions continue at (\d+)", first.output)
            add_others()
            on_first(traffic.check, local, traffic.revisions_after(announced))
        assert first.run_ctl("config", "get", "quota-backend-bytes") == quota
    print(f"{len(traffic.writes)} writes, {len(traffic.given_up)} lost as announced")
