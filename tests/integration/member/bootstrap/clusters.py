"""Clusters of real processes, etcd's and ours in any mixture."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import grpc

from tests.harness.binaries import Binaries
from tests.harness.member import Member, start_cluster
from tests.harness.rpc import HASH_KV, MEMBER_LIST, PUT, RANGE, Client, RpcFailed
from tests.harness.wait import wait_for

# Members that were connected for less than 5 s count as unhealthy, so the check is off.
FLAGS = ["--heartbeat-interval=20", "--election-timeout=200", "--strict-reconfig-check=false"]


class Process(Member):
    """One that need not be told who begins the cluster."""

    names_members = True

    def command(self) -> list[str]:
        words = super().command()
        if self.names_members:
            return words
        return [word for word in words if not word.startswith("--initial-cluster=")]


class Processes:
    """Members of one cluster, by name; all are ended with the test."""

    def __init__(self, folder: Path, reference: Binaries) -> None:
        self.folder = folder
        self.reference = reference
        self.members: dict[str, Process] = {}

    def plan(self, name: str, binary: Path, *flags: str) -> Process:
        """A member that is not started yet."""
        process = Process(binary, self.folder / name, name=name, flags=[*FLAGS, *flags])
        self.members[name] = process
        return process

    def initial(self, *names: str) -> str:
        """``--initial-cluster`` of these members."""
        return ",".join(f"{name}={self.members[name].peer_url}" for name in names)

    def begin(self, binaries: dict[str, Path], *flags: str) -> list[Process]:
        """A new cluster, ready."""
        processes = [self.plan(name, binary, *flags) for name, binary in binaries.items()]
        start_cluster(processes)
        return processes

    def add(
        self, name: str, binary: Path, asked: Process, *flags: str, learner: bool = False
    ) -> Process:
        """Add a member to the running cluster by etcdctl, and start it as joining. Nobody can join
        before the leader has decided on the cluster's version."""
        wait_for(lambda: b"not_decided" not in asked.http("/version")[1], "version of the cluster")
        running = [known for known, process in self.members.items() if process.running]
        process = self.plan(name, binary, *flags)
        words = ["member", "add", name, f"--peer-urls={process.peer_url}"]
        self.ctl(asked, *words, *(["--learner"] if learner else []))
        process.flags += [
            f"--initial-cluster={self.initial(*running, name)}",
            "--initial-cluster-state=existing",
        ]
        process.spawn()
        return process

    def promote(self, asked: Process, name: str) -> None:
        """Let a learner vote. Its name can be read before the leader has heard how much of the log
        it has; until then the leader refuses."""
        words = "member", "promote", f"{id_of(asked, name):x}"

        def promoted() -> bool:
            done = self._run(asked, *words)
            assert done.returncode == 0 or "in sync with leader" in done.stderr, done.stderr
            return done.returncode == 0

        wait_for(promoted, "vote for the learner")

    def ctl(self, asked: Process, *words: str) -> str:
        done = self._run(asked, *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def _run(self, asked: Process, *words: str) -> subprocess.CompletedProcess[str]:
        command = [str(self.reference.etcdctl), f"--endpoints={asked.endpoint}", *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)

    def end(self) -> None:
        for process in self.members.values():
            if process.running:
                process.kill()
            shutil.rmtree(process.data_dir, ignore_errors=True)  # logs are large from the start


@contextmanager
def processes(folder: Path, reference: Binaries) -> Iterator[Processes]:
    made = Processes(folder, reference)
    try:
        yield made
    finally:
        made.end()


def put(process: Process, count: int, *, prefix: str = "k", value: bytes = b"v") -> None:
    with Client(process.endpoint).wait_connected() as client:
        for number in range(count):
            key = f"{prefix}{number:04d}".encode()
            message = PUT.request(key=key, value=value).SerializeToString()
            # On a busy machine the leader may change meanwhile.
            wait_for(lambda message=message: client.raw(PUT.path, message).ok, f"put {key!r}")  # type: ignore[misc]


def put_many(process: Process, count: int) -> None:
    """More entries than one by one could be waited for."""
    with grpc.insecure_channel(process.endpoint) as channel:
        call = channel.unary_unary(PUT.path)
        for start in range(0, count, 200):
            waiting = [
                call.future(PUT.request(key=b"many%d" % number).SerializeToString(), timeout=30)
                for number in range(start, min(start + 200, count))
            ]
            for answer in waiting:
                answer.result()


def read(process: Process, key: str) -> bytes | None:
    """A linearizable read."""
    with Client(process.endpoint).wait_connected() as client:
        found = client.call(RANGE, key=key.encode()).kvs
        return bytes(found[0].value) if found else None


def members_of(process: Process) -> list[tuple[str, bool]]:
    """Names, with whether they are learners, in alphabetical order."""
    with Client(process.endpoint).wait_connected() as client:
        return sorted((m.name, m.isLearner) for m in client.call(MEMBER_LIST).members)


def id_of(process: Process, name: str) -> int:
    with Client(process.endpoint).wait_connected() as client:
        return next(m.ID for m in client.call(MEMBER_LIST).members if m.name == name)


def hash_of(process: Process, revision: int) -> tuple[int, int] | None:
    """HashKV at a revision, None while the member has not come so far."""
    with Client(process.endpoint).wait_connected() as client:
        try:
            answer = client.call(HASH_KV, revision=revision)
        except RpcFailed:
            return None
        return answer.hash, answer.compact_revision


def assert_same_state(members: Sequence[Process]) -> int:
    """All come to hold the same; returns the revision."""
    with Client(members[0].endpoint).wait_connected() as client:
        revision = int(client.call(RANGE, key=b"x").header.revision)
    hashes = [
        wait_for(lambda m=member: hash_of(m, revision), f"revision {revision} at {member.name}")
        for member in members
    ]
    assert len(set(hashes)) == 1, dict(zip([m.name for m in members], hashes, strict=True))
    return revision
