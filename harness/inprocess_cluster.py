"""A cluster whose members run in one process, on a fake network that the test controls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from harness.fake_network import FakeNetwork, FakePeerTransport
from harness.fake_peer_http import FakePeerHttpClient
from harness.polling import HANG_SECONDS
from kvorum._common.errors import EtcdError
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.types import ANONYMOUS, MemberID
from kvorum._member.bootstrap.startup import bootstrap
from kvorum._member.config import ServerConfig, make_config, parse_urls
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.transport_interface import TransportMemberCallbacks
from kvorum._member.raft.types import ConfChange
from kvorum._member.server.server import Server
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb


class RequestFailedError(Exception):
    """The server responded with an error."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


class FutureBackedCaller:
    """A fake client call that stores the server's response in a future."""

    principal = ANONYMOUS

    def __init__(self) -> None:
        self.future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def reply(self, message: bytes) -> None:
        if not self.future.done():
            self.future.set_result(message)

    def fail(self, code: int, message: str) -> None:
        if not self.future.done():
            self.future.set_exception(RequestFailedError(code, message))


class UnreachableHttpClient:
    """An HTTP client whose connections are always refused."""

    def count_idle_connections(self, url: str) -> int:
        return 0

    async def wait_for_dns(self, urls: object) -> None:
        """Do nothing, because the names are not real."""

    async def request(self, *_: object, **__: object) -> Any:
        raise ConnectionRefusedError


class InProcessNode:
    """One member. Its configuration is preserved across restarts."""

    def __init__(self, config: ServerConfig, network: FakeNetwork) -> None:
        self.config = config
        self.name = config.name
        self._network = network
        self._server: Server | None = None
        self.http: Any = UnreachableHttpClient()

    @property
    def server(self) -> Server:
        assert self._server is not None, f"{self.name} is not running"
        return self._server

    @property
    def id(self) -> MemberID:
        return self.server.id

    @property
    def running(self) -> bool:
        return self._server is not None

    async def start(self) -> InProcessNode:
        loop = asyncio.get_running_loop()
        boot_state = await bootstrap(self.config, loop, self.http)

        def make_transport(host: TransportMemberCallbacks) -> FakePeerTransport:
            return FakePeerTransport(self._network, boot_state.cluster.local, host)

        self._server = Server(
            self.config,
            MemberMetricGroups(),
            boot_state,
            make_transport=make_transport,
            http=self.http,
        )
        self._server.start()
        return self

    async def stop(self) -> None:
        server, self._server = self.server, None
        await server.stop()

    async def kill(self) -> None:
        """Simulate a crash: anything not yet on disk is lost."""
        server, self._server = self.server, None
        server.events.on_fatal_error(RuntimeError("killed by the test"))
        await server.stop()

    # Requests

    async def put(self, key: str, value: str = "") -> None:
        request = pb.PutRequest(key=key.encode(), value=value.encode())
        await self.propose("put", request)

    async def propose(self, kind: str, request: Any) -> bytes:
        waiter = FutureBackedCaller()
        self.server.consensus.proposer.propose(kind, request, waiter)
        return await waiter.future

    async def propose_conf_change(self, change: ConfChange) -> None:
        waiter = FutureBackedCaller()
        self.server.consensus.raft.propose_conf_change(change, waiter)
        await waiter.future

    async def get(self, key: str) -> str | None:
        """Perform a linearizable read."""
        waiter = FutureBackedCaller()
        self.server.consensus.reads.read(lambda _request, caller: caller.reply(b""), None, waiter)
        await waiter.future
        return self.get_local(key)

    def get_local(self, key: str) -> str | None:
        """Read a key directly from this member's store."""
        record = self.server.state.store.get(key.encode())
        return None if record is None else mvccpb.KeyValue.FromString(record).value.decode()

    async def hash_kv(self, revision: int) -> int:
        """Return the hash of the store up to ``revision``."""
        return (await self.server.state.store.hash_kv(revision))[0].hash


class InProcessCluster:
    def __init__(self, directory: Path, names: str, settings: dict[str, Any]) -> None:
        self.network = FakeNetwork()
        self._directory = directory
        self._settings = settings
        self.peer_urls = {name: f"http://127.0.0.1:{1 + i}" for i, name in enumerate(names)}
        self.nodes = {name: self._make_node(name, list(names)) for name in names}

    def _make_node(self, name: str, members: list[str], **settings: Any) -> InProcessNode:
        peer, client = self.peer_urls[name], parse_urls("http://127.0.0.1:9")
        defaults: dict[str, Any] = {
            "name": name,
            "data_dir": str(self._directory / name),
            "listen_client_urls": client,
            "advertise_client_urls": client,
            "listen_peer_urls": parse_urls(peer),
            "initial_advertise_peer_urls": parse_urls(peer),
            "initial_cluster": ",".join(f"{n}={self.peer_urls[n]}" for n in members),
            "unsafe_no_fsync": True,
            "heartbeat_interval": 20,
            "election_timeout": 200,
        }
        node = InProcessNode(make_config(**(defaults | self._settings | settings)), self.network)
        node.http = FakePeerHttpClient(self, name)
        return node

    async def join(self, name: str) -> InProcessNode:
        """Start a member that has already been added to the cluster. It must have been added with
        the peer URL that `get_peer_url` returns."""
        names = [node.name for node in self.running_nodes]
        self.nodes[name] = self._make_node(name, [*names, name], initial_cluster_state="existing")
        return await self.nodes[name].start()

    def get_peer_url(self, name: str) -> str:
        """Return a member's peer URL, allocating one if the name is new."""
        return self.peer_urls.setdefault(name, f"http://127.0.0.1:{1 + len(self.peer_urls)}")

    def __getitem__(self, name: str) -> InProcessNode:
        return self.nodes[name]

    @property
    def running_nodes(self) -> list[InProcessNode]:
        return [node for node in self.nodes.values() if node.running]

    async def start(self) -> None:
        for node in self.nodes.values():
            await node.start()

    async def stop(self) -> None:
        await self.network.close()
        for node in self.running_nodes:
            server = node.server
            if not server.failure.done():
                server.events.on_fatal_error(RuntimeError("the test is over"))
            await node.stop()

    # Waiting

    async def wait_until(
        self,
        description: str,
        condition: Callable[[], bool],
        timeout: float = HANG_SECONDS,  # noqa: ASYNC109
    ) -> None:
        """Poll until ``condition`` is true, and fail on timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while not condition():
            assert loop.time() < deadline, (
                f"timed out after {timeout} s: {description}\n{self.describe()}"
            )
            await asyncio.sleep(0.005)

    def describe(self) -> str:
        lines = []
        for node in self.running_nodes:
            raft = node.server.consensus.raft
            failure = node.server.failure.result() if node.server.failure.done() else ""
            lines.append(
                f"{node.name} {node.id:x}: leader {raft.leader:x} term {raft.term} committed"
                f" {raft.committed} applied {node.server.consensus.applier.index} {failure!r}"
            )
        return "\n".join(lines)

    async def wait_for_leader(self, *among: InProcessNode) -> InProcessNode:
        """Wait until the given nodes agree on a leader, and return the leader. If no nodes are
        given, all running nodes must agree."""
        nodes = among or tuple(self.running_nodes)
        agreed_leaders: list[InProcessNode] = []

        def has_agreed_leader() -> bool:
            leaders = {node.server.consensus.raft.leader for node in nodes}
            agreed_leaders[:] = [
                n for n in nodes if leaders == {n.id} and n.server.consensus.raft.is_leader
            ]
            return bool(agreed_leaders)

        await self.wait_until("a leader", has_agreed_leader)
        return agreed_leaders[0]

    def get_followers(self, leader: InProcessNode) -> list[InProcessNode]:
        return [node for node in self.running_nodes if node is not leader]

    async def wait_for_bootstrap(self) -> None:
        """Wait until all members have applied the initial log entries, which set the member names
        and the cluster version."""
        views = [node.server.state.cluster for node in self.running_nodes]
        await self.wait_until(
            "member names and cluster version",
            lambda: all(
                view.version and all(m.name for m in view.sorted_members()) for view in views
            ),
        )
        await self.wait_for_same_state()

    async def wait_for_same_state(self, *among: InProcessNode) -> None:
        """Wait until the members have applied everything that is committed now, and are at the
        same index. Then check that their hashes match."""
        nodes = among or tuple(self.running_nodes)
        committed = max(node.server.consensus.raft.committed for node in nodes)
        await self.wait_until(
            "same applied index on all members",
            lambda: (
                len({n.server.consensus.applier.index for n in nodes}) == 1
                and nodes[0].server.consensus.applier.index >= committed
                and len({n.server.state.store.rev for n in nodes}) == 1
            ),
        )
        # Hash all stores at the same revision, because they may still be applying entries after a
        # restart.
        revision = nodes[0].server.state.store.rev
        hashes = {await node.hash_kv(revision) for node in nodes}
        assert len(hashes) == 1, hashes


@asynccontextmanager
async def run_inprocess_cluster(
    directory: Path, names: str = "abc", **settings: Any
) -> AsyncIterator[InProcessCluster]:
    """Start a cluster and yield it, without waiting for a leader to be elected."""
    cluster = InProcessCluster(directory, names, settings)
    try:
        await cluster.start()
        yield cluster
    finally:
        await cluster.stop()


def get_error_message(error: type[EtcdError]) -> str:
    return error.message


__all__ = [
    "ClusterMember",
    "FutureBackedCaller",
    "InProcessCluster",
    "InProcessNode",
    "RequestFailedError",
    "get_error_message",
    "run_inprocess_cluster",
]
