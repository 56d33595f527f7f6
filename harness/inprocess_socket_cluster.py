"""Three members that run in the test's process and communicate over real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from harness.async_runner import poll_until
from harness.embedded_member import MemberClient, make_member_config
from harness.free_ports import free_port
from harness.grpc_client import MEMBER_ADD
from kvorum._member.config import ServerConfig, parse_urls
from kvorum.embed import Member

FAST_ELECTION_SETTINGS = {"heartbeat_interval": 20, "election_timeout": 200}


class ThreeMemberCluster:
    """Members a, b and c, with one client for each."""

    def __init__(self, directory: Path, settings: dict[str, Any]) -> None:
        self._peer_urls = {name: f"http://127.0.0.1:{free_port()}" for name in "abc"}
        self._directory = directory
        self._settings = FAST_ELECTION_SETTINGS | settings
        self.configs = {name: self._make_config(name) for name in "abc"}
        self.members: dict[str, Member] = {}
        self.clients = {name: MemberClient(config) for name, config in self.configs.items()}

    def _make_config(self, name: str, **overrides: Any) -> ServerConfig:
        url = parse_urls(self._peer_urls[name])
        return make_member_config(
            self._directory / name,
            name=name,
            listen_peer_urls=url,
            initial_advertise_peer_urls=url,
            initial_cluster=",".join(f"{n}={u}" for n, u in self._peer_urls.items()),
            **self._settings | overrides,
        )

    def update_config(self, name: str, **settings: Any) -> None:
        """Change a member's settings. The changes take effect the next time it starts, and its
        client port stays the same."""
        client_urls = self.configs[name].listen_client_urls
        self.configs[name] = self._make_config(
            name, listen_client_urls=client_urls, advertise_client_urls=client_urls, **settings
        )

    async def start(self, *names: str) -> None:
        members = {name: Member(self.configs[name]) for name in names}
        await asyncio.gather(*(member.start() for member in members.values()))
        self.members |= members

    async def add_learner(self, name: str) -> None:
        """Add a learner and start it."""
        url = self._peer_urls[name] = f"http://127.0.0.1:{free_port()}"
        await self.clients["a"].call(MEMBER_ADD, peerURLs=[url], isLearner=True)
        await self.wait_for_same_applied_index()
        self.configs[name] = self._make_config(name, initial_cluster_state="existing")
        await self.start(name)

    async def stop(self, *names: str) -> None:
        for name in names:
            await self.members.pop(name).stop()

    def leader_name(self) -> str:
        return next(n for n, m in self.members.items() if m.server.consensus.raft.is_leader)

    def follower_name(self) -> str:
        return next(n for n, m in self.members.items() if not m.server.consensus.raft.is_leader)

    def member_id(self, name: str) -> int:
        return self.members[name].server.id

    async def wait_for_same_applied_index(self) -> None:
        """Wait until all members have applied everything that is committed now, and are at the same
        index."""
        members = [member.server.consensus for member in self.members.values()]
        committed = max(member.raft.committed for member in members)

        def have_same_index() -> bool:
            indexes = {member.applier.index for member in members}
            return len(indexes) == 1 and min(indexes) >= committed

        await poll_until(have_same_index)


@asynccontextmanager
async def run_three_member_cluster(
    directory: Path, **settings: Any
) -> AsyncIterator[ThreeMemberCluster]:
    cluster = ThreeMemberCluster(directory, settings)
    try:
        await cluster.start(*"abc")
        yield cluster
    finally:
        for client in cluster.clients.values():
            await client.close()
        await cluster.stop(*list(cluster.members))
