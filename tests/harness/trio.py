"""Three members in the test's own process, which speak with each other over real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvorum.common.config import ServerConfig, parse_urls
from kvorum.embed import Member
from tests.harness.embedded import Client, config_of
from tests.harness.loops import until
from tests.harness.ports import free_port

QUICK = {"heartbeat_interval": 20, "election_timeout": 200}


class Trio:
    """Members a, b and c, and a client of each."""

    def __init__(self, folder: Path, settings: dict[str, Any]) -> None:
        self._urls = {name: f"http://127.0.0.1:{free_port()}" for name in "abc"}
        self._folder = folder
        self._settings = QUICK | settings
        self.configs = {name: self._config(name) for name in "abc"}
        self.members: dict[str, Member] = {}
        self.clients = {name: Client(config) for name, config in self.configs.items()}

    def _config(self, name: str, **changed: Any) -> ServerConfig:
        url = parse_urls(self._urls[name])
        return config_of(
            self._folder / name,
            name=name,
            listen_peer_urls=url,
            initial_advertise_peer_urls=url,
            initial_cluster=",".join(f"{n}={u}" for n, u in self._urls.items()),
            **self._settings | changed,
        )

    def change(self, name: str, **settings: Any) -> None:
        """Other settings for the next start; the port for clients stays."""
        clients = self.configs[name].listen_client_urls
        self.configs[name] = self._config(
            name, listen_client_urls=clients, advertise_client_urls=clients, **settings
        )

    async def start(self, *names: str) -> None:
        made = {name: Member(self.configs[name]) for name in names}
        await asyncio.gather(*(member.start() for member in made.values()))
        self.members |= made

    async def stop(self, *names: str) -> None:
        for name in names:
            await self.members.pop(name).stop()

    def leader(self) -> str:
        return next(n for n, m in self.members.items() if m.server.consensus.raft.is_leader)

    def follower(self) -> str:
        return next(n for n, m in self.members.items() if not m.server.consensus.raft.is_leader)

    def id(self, name: str) -> int:
        return self.members[name].server.id

    async def agree(self) -> None:
        """Wait until all have applied the same entries."""
        await until(
            lambda: len({m.server.consensus.applier.index for m in self.members.values()}) == 1
        )


@asynccontextmanager
async def trio(folder: Path, **settings: Any) -> AsyncIterator[Trio]:
    three = Trio(folder, settings)
    try:
        await three.start(*"abc")
        yield three
    finally:
        for client in three.clients.values():
            await client.close()
        await three.stop(*list(three.members))
