"""Manages the members and network of a chaos test cluster, and queries the cluster's state."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from harness.free_ports import free_port
from harness.grpc_client import HASH_KV, RANGE, STATUS
from harness.network_namespaces import NamespaceNetwork
from harness.server_binaries import get_etcd_major_minor
from tests.e2e.chaos.chaos_member import ChaosMember

HEARTBEAT_INTERVAL_SECONDS = 0.1
ELECTION_TIMEOUT_SECONDS = 1.0
POLL_INTERVAL_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class SnapshotSettings:
    """Snapshot settings for all members. Each member gets the flags that its release supports."""

    snapshot_count: int = 200
    catchup_entries: int = 50


def build_member_flags(binary: Path, settings: SnapshotSettings) -> list[str]:
    return [
        f"--heartbeat-interval={HEARTBEAT_INTERVAL_SECONDS * 1000:.0f}",
        f"--election-timeout={ELECTION_TIMEOUT_SECONDS * 1000:.0f}",
        f"--snapshot-count={settings.snapshot_count}",
        *(
            [f"--snapshot-catchup-entries={settings.catchup_entries}"]
            if has_catchup_entries_flag(binary)
            else []
        ),
        # Without this flag, membership changes fail until all members have been connected for 5
        # seconds.
        "--strict-reconfig-check=false",
    ]


def has_catchup_entries_flag(binary: Path) -> bool:
    """Return whether log retention is configurable. etcd 3.5.1 always keeps 5,000 entries."""
    return get_etcd_major_minor(binary) >= (3, 6)


class ChaosCluster:
    """A cluster of member processes. ``members`` is keyed by name and ordered by member number."""

    def __init__(
        self,
        directory: Path,
        binaries: Mapping[str, Path],
        network: NamespaceNetwork | None,
        settings: SnapshotSettings,
    ) -> None:
        self.directory = directory
        self.network = network
        self.settings = settings
        self.members: dict[str, ChaosMember] = {}
        self.member_ids: dict[str, int] = {}
        for name, binary in binaries.items():
            self.create_member(name, binary)
        initial_cluster = self.format_initial_cluster(*binaries)
        for member in self.members.values():
            member.initial_cluster = initial_cluster

    def create_member(self, name: str, binary: Path) -> ChaosMember:
        """Create a member without starting it."""
        number = len(self.members)
        netns_host = self.network.hosts[number] if self.network else None
        member = ChaosMember(
            binary,
            self.directory / name,
            number=number,
            name=name,
            netns_host=netns_host,
            flags=build_member_flags(binary, self.settings),
        )
        member.enable_failpoint_endpoint(free_port())
        self.members[name] = member
        return member

    def format_initial_cluster(self, *names: str) -> str:
        return ",".join(f"{name}={self.members[name].peer_url}" for name in names)

    @property
    def all_members(self) -> list[ChaosMember]:
        return list(self.members.values())

    @property
    def serving_members(self) -> list[ChaosMember]:
        return [member for member in self.all_members if member.serving]

    async def start(self) -> None:
        for member in self.all_members:
            member.spawn()
        await self.wait_for_leader(30.0)

    async def close(self) -> None:
        for member in self.all_members:
            await member.close()
            if member.running:
                member.crash()
            shutil.rmtree(member.data_dir, ignore_errors=True)
        if self.network is not None:
            self.network.close()

    # Observing the cluster

    async def fetch_raft_statuses(self) -> dict[str, tuple[int, int, int]]:
        """Return the member ID, leader ID and term reported by each member that responds."""
        members = self.all_members
        replies = await asyncio.gather(*(member.try_call(STATUS) for member in members))
        statuses = {}
        for member, reply in zip(members, replies, strict=True):
            if reply is not None:
                self.member_ids[member.name] = reply.header.member_id
                statuses[member.name] = (reply.header.member_id, reply.leader, reply.raftTerm)
        return statuses

    async def find_leader(self) -> ChaosMember | None:
        """Return the member that a majority recognizes as leader, or None. The leader itself counts
        toward the majority."""
        statuses = await self.fetch_raft_statuses()
        by_id = {member_id: name for name, (member_id, _, _) in statuses.items()}
        for member_id, leader, term in statuses.values():
            if leader == member_id:
                votes = sum(
                    (peer_leader, peer_term) == (member_id, term)
                    for _, peer_leader, peer_term in statuses.values()
                )
                if 2 * votes > len(self.all_members):
                    return self.members[by_id[member_id]]
        return None

    async def wait_until_started(self, seconds: float) -> None:
        """Wait until all members are serving peer traffic."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while not all(member.is_serving_peers() for member in self.all_members):
            self.assert_no_unexpected_exit()
            assert loop.time() < deadline, (
                f"not started within {seconds} s: {await self.describe_members()}"
            )
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def wait_for_leader(self, seconds: float) -> float:
        """Wait until a majority of the members agree on a leader. Return how long that took, in
        seconds."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        while await self.find_leader() is None:
            self.assert_no_unexpected_exit()
            if loop.time() - start > seconds:
                raise AssertionError(
                    f"no leader within {seconds} s: {await self.describe_members()}"
                )
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
        return loop.time() - start

    def assert_no_unexpected_exit(self) -> None:
        for member in self.all_members:
            if member.process is not None and not member.running and member.exit_code not in (-9,):
                raise AssertionError(
                    f"{member.name} exited with {member.exit_code}:\n{member.log_tail(40)}"
                )

    async def describe_members(self) -> str:
        statuses = await self.fetch_raft_statuses()
        lines = []
        for member in self.all_members:
            state = "is running" if member.serving else "is paused" if member.paused else "is down"
            if member.name in statuses:
                member_id, leader, term = statuses[member.name]
                state = f"{member_id:x} follows {leader:x} in term {term}"
            lines.append(f"{member.name} {state}")
        return "; ".join(lines)

    def format_log_tails(self, lines: int = 60) -> str:
        return "\n".join(f"== {m.name}\n{m.log_tail(lines)}" for m in self.all_members)

    async def fetch_revision(self) -> int:
        """Return the current revision, using a linearizable read."""
        for _ in range(200):
            for member in self.serving_members:
                reply = await member.try_call(RANGE, timeout=2.0, key=b"k")
                if reply is not None:
                    return int(reply.header.revision)
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
        raise AssertionError(f"no member responded: {await self.describe_members()}")

    async def fetch_kv_hashes(self, revision: int, seconds: float) -> dict[str, tuple[int, int]]:
        """Wait until all members reach a revision, and return their hashes and compact revisions.

        Hashes can only be compared if the members have compacted to the same revision, so this also
        waits for any compaction in progress. If that wait times out, the latest hashes are returned
        anyway.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        hashes: dict[str, tuple[int, int]] = {}
        while (
            len(hashes) < len(self.all_members)
            or len({compacted for _, compacted in hashes.values()}) > 1
        ):
            for member in self.all_members:
                reply = await member.try_call(HASH_KV, timeout=2.0, revision=revision)
                if reply is not None:
                    hashes[member.name] = (reply.hash, reply.compact_revision)
            if loop.time() > deadline:
                break
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
        missing = set(self.members) - set(hashes)
        assert not missing, (
            f"{missing} have not reached {revision}: {await self.describe_members()}"
        )
        return hashes
