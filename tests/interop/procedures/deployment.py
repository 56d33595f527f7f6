"""The steps of an operator, for a cluster of either etcd or Kvorum."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event
from typing import Final

from harness.grpc_client import (
    ALARM,
    MEMBER_LIST,
    MEMBER_REMOVE,
    PUT,
    RANGE,
    GrpcClient,
    RpcFailedError,
)
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import (
    add_member,
    assert_same_state,
    call_member,
    call_with_retry,
    format_initial_cluster,
    spawn_added_member,
)
from harness.server_binaries import EtcdBinaries
from harness.wal_corruption import copy_sparse_directory

Cluster = Sequence[MemberProcess]

KVORUMUTL: Final = KVORUM_BINARY.with_name("kvorumutl")
_FLAGS: Final = ("--strict-reconfig-check=false", "--snapshot-count=50")
"""Members can be added without a pause, and short logs have snapshots, as long ones do."""
_ENV: Final = {"ETCD_SELF_CHECK_INTERVAL": "2s"}
"""Kvorum scrubs right away. Unlike a flag, etcd ignores this."""
_ALARM_PATTERN: Final = re.compile("different data|data differs|replaced the damaged")


class Deployment:
    """Members of the server ``binary``. ``keys`` are those that they must have."""

    def __init__(self, binary: Path, etcd: EtcdBinaries, members: MemberFactory) -> None:
        self.binary, self.etcd, self._members = binary, etcd, members
        self.is_kvorum = binary == KVORUM_BINARY
        self.utl = KVORUMUTL if self.is_kvorum else etcd.etcdutl
        self.keys: set[bytes] = set()
        self.snapshot = members.directory / "snapshot.db"
        self._saved_keys: set[bytes] = set()
        self._numbers = count()

    def create_member(self, name: str) -> MemberProcess:
        return self._members(self.binary, name=name, flags=_FLAGS, env=_ENV)

    def bootstrap(self, size: int = 3, *, writes: int = 60) -> list[MemberProcess]:
        """Start a cluster whose members all list each other, and write to it."""
        cluster = [self.create_member(f"n{number}") for number in range(size)]
        for member in cluster:
            member.initial_cluster = format_initial_cluster(cluster)
        self.start(cluster)
        self.write(cluster, writes)
        return cluster

    def grow(self) -> list[MemberProcess]:
        """Start one member and add two more, as kubeadm and k3s do."""
        cluster = self.bootstrap(1)
        for name in ("n1", "n2"):
            self.join(self.create_member(name), cluster)
        return cluster

    def join(self, member: MemberProcess, cluster: list[MemberProcess]) -> None:
        """Add a member to the cluster and to this list, and start it without its old data."""
        self.wipe(member)
        add_member(member, cluster)
        spawn_added_member(member, cluster)
        cluster.append(member)
        self.start(cluster)

    def remove(self, member: MemberProcess, cluster: list[MemberProcess]) -> None:
        cluster.remove(member)
        id = self.get_ids(cluster[0])[member.name]
        with suppress(RpcFailedError):  # if it was the leader, the response may be lost
            call_member(cluster[0], MEMBER_REMOVE, ID=id)
        wait_for(lambda: member.name not in self.get_ids(cluster[0]), "the removal", interval=0.2)

    def get_ids(self, member: MemberProcess) -> dict[str, int]:
        response = call_with_retry(member, MEMBER_LIST, "UNAVAILABLE", linearizable=True)
        return {listed.name: listed.ID for listed in response.members}

    def start(self, cluster: Cluster) -> None:
        """Start the members, and wait until all serve. Like a supervisor, restart any that exit."""

        def supervise() -> bool:
            for member in cluster:
                if not member.running:
                    member.spawn()
            return all(b"true" in member.http_get("/health", timeout=2)[1] for member in cluster)

        wait_for(supervise, "a healthy cluster", interval=0.2)

    def run_briefly(self, cluster: Cluster, seconds: float = 3.0) -> None:
        """Start the members by mistake, and kill those that have not exited after a while."""
        for member in cluster:
            member.spawn()
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and any(member.running for member in cluster):
            time.sleep(0.01)
        self.kill(cluster)

    def stop(self, cluster: Iterable[MemberProcess]) -> None:
        for member in cluster:
            member.stop()

    def kill(self, cluster: Iterable[MemberProcess]) -> None:
        for member in cluster:
            member.kill()

    def wipe(self, member: MemberProcess) -> None:
        if member.running:
            member.kill()
        shutil.rmtree(member.data_dir, ignore_errors=True)

    # Data

    def write(self, cluster: Cluster, writes: int = 5) -> None:
        """Write new keys, and wait until all members have them."""
        for _ in range(writes):
            key = b"key%06d" % next(self._numbers)
            call_with_retry(cluster[0], PUT, "UNAVAILABLE", "DEADLINE", key=key, value=key)
            self.keys.add(key)
        for member in cluster:
            self.read(member)

    @contextmanager
    def write_in_background(self, member: MemberProcess) -> Iterator[None]:
        """Keep writing keys. Those that are acknowledged must survive."""
        stopped = Event()

        def write() -> None:
            with GrpcClient(member.endpoint) as client, suppress(RpcFailedError):
                while not stopped.is_set():
                    key = b"key%06d" % next(self._numbers)
                    client.call(PUT, key=key, value=key, timeout=2)
                    self.keys.add(key)

        with ThreadPoolExecutor(1) as pool:
            writer, before = pool.submit(write), len(self.keys)
            try:
                wait_for(lambda: len(self.keys) > before + 20, "some writes")
                yield
            finally:
                stopped.set()
        writer.result()

    def read(self, member: MemberProcess) -> set[bytes]:
        response = call_with_retry(member, RANGE, "UNAVAILABLE", key=b"key", range_end=b"kez")
        assert all(kv.value == kv.key for kv in response.kvs)
        return {kv.key for kv in response.kvs}

    def check(self, cluster: Cluster, *, may_have_more: bool = False) -> None:
        """Assert that exactly these members serve the right keys, accept writes, and raise no
        alarm, even after they have scrubbed."""
        self.start(cluster)
        if may_have_more:  # writes that were not acknowledged
            self.keys |= self.read(cluster[0])
        scrubbing = [member for member in cluster if member.binary == KVORUM_BINARY]
        scrubs = {member: member.log_text().count("finished the scrub") for member in scrubbing}
        for member in cluster:
            self.write([member], 1)
        wait_for(
            lambda: all(m.log_text().count("finished the scrub") > n for m, n in scrubs.items()),
            "a scrub on each member",
            interval=0.2,
        )
        assert_same_state(cluster)
        for member in cluster:
            assert self.read(member) == self.keys
            assert self.get_ids(member).keys() == {other.name for other in cluster}
            assert not call_member(member, ALARM).alarms
            assert not _ALARM_PATTERN.search(member.log_text())

    # Snapshots and copies

    def save_snapshot(self, member: MemberProcess) -> None:
        endpoints = f"--endpoints={member.endpoint}"
        run(self.etcd.etcdctl, endpoints, "snapshot", "save", self.snapshot)
        self._saved_keys = set(self.keys)

    def restore(self, member: MemberProcess, cluster: Cluster, utl: Path, *flags: str) -> None:
        """Replace a member's data with the snapshot."""
        self.wipe(member)
        run(*self.build_restore_command(member, cluster, utl), *flags)
        self.keys = set(self._saved_keys)

    def build_restore_command(
        self, member: MemberProcess, cluster: Cluster, utl: Path
    ) -> list[str | Path]:
        return [
            *(utl, "snapshot", "restore", self.snapshot),
            f"--data-dir={member.data_dir}",
            f"--name={member.name}",
            f"--initial-cluster={format_initial_cluster(cluster)}",
            f"--initial-advertise-peer-urls={member.peer_url}",
        ]

    def save_images(self, cluster: Cluster) -> None:
        """Copy the directories of members that are stopped or paused."""
        for member in cluster:
            copy_sparse_directory(member.data_dir, member.directory / "image")
        self._saved_keys = set(self.keys)

    def copy_running(self, member: MemberProcess, files: Iterable[Path]) -> None:
        """Copy some files of a running member to its image, one after another."""
        self._saved_keys = set(self.keys)
        for path in files:
            target = member.directory / "image" / path.relative_to(member.data_dir)
            target.parent.mkdir(parents=True, exist_ok=True)
            # As with rsync, a file may have vanished since it was listed.
            subprocess.run(["cp", "--sparse=always", path, target], check=False)

    def revert(self, cluster: Cluster) -> None:
        """Kill the members, and put their images back."""
        for member in cluster:
            self.wipe(member)
            copy_sparse_directory(member.directory / "image", member.data_dir)
        self.keys = set(self._saved_keys)


def run(*command: str | Path) -> None:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{shlex.join(map(str, command))}: {result.stderr}"


def run_and_interrupt(command: Sequence[str | Path], started: Path) -> None:
    """Run a command, and kill it as soon as it has created a file that matches ``started``."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        while process.poll() is None and not any(started.parent.glob(started.name)):
            time.sleep(0.0005)
        process.kill()


@contextmanager
def unmount(*directories: Path) -> Iterator[None]:
    """Replace directories with empty mount points. Anything written to those is lost."""
    for directory in directories:
        directory.rename(directory.with_suffix(".volume"))
        directory.mkdir(mode=0o700)
    yield
    for directory in directories:
        shutil.rmtree(directory)
        directory.with_suffix(".volume").rename(directory)


def list_files(member: MemberProcess) -> list[Path]:
    return sorted(path for path in member.data_dir.rglob("*") if path.is_file())
