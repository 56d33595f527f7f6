"""Gateways and proxies as real processes, and a client that never retries or reconnects."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api.methods import METHODS
from tests.harness.channels import Channel
from tests.harness.cluster import start_cluster
from tests.harness.member import OURS, Member, MemberExited, MemberFactory
from tests.harness.wait import wait_for

SECONDS: Final = 60.0
RPCS: Final = {rpc.name: rpc for path, rpc in METHODS.items() if "grpc." not in path}
LEADER: Final = (("hasleader", "true"),)
WATCHERS: Final = "etcd_debugging_mvcc_watcher_total"
_READY: Final = ("ready to proxy client requests", "started gRPC proxy")


class Front(Member):
    """A ``kvorum gateway`` or ``kvorum grpc-proxy``. Its name is the command."""

    def command(self) -> list[str]:
        return [str(OURS), self.name, "start", f"--listen-addr={self.endpoint}", *self.flags]

    def _healthy(self) -> bool:
        if not self.running:
            raise MemberExited(f"{self.name} ended with {self.exit_code}:\n{self.log_tail()}")
        return any(line in self.log_text() for line in _READY)


def prepare(members: MemberFactory, command: str, *flags: str) -> Front:
    made = Front(OURS, members.folder / f"{command}-{len(members.made)}", flags=flags, name=command)
    members.made.append(made)
    return made


def front(members: MemberFactory, command: str, behind: Sequence[Member], *flags: str) -> Member:
    endpoints = ",".join(member.endpoint for member in behind)
    return prepare(members, command, f"--endpoints={endpoints}", *flags).start()


def proxy_for(members: MemberFactory, behind: Sequence[Member], *flags: str) -> Member:
    return front(members, "grpc-proxy", behind, *flags)


def refusal(members: MemberFactory, command: str, *flags: str) -> str:
    """Return the error of a command that refuses to start. Only the usage may follow it."""
    made = prepare(members, command, *flags)
    made.spawn()
    assert made.wait_exit() not in (0, None)
    line, *rest = [line for line in made.log_text().splitlines() if not line.startswith("{")]
    assert line.startswith("Error: ")
    assert rest[:1] in ([], ["Usage:"])
    return line


def single(members: MemberFactory, *flags: str) -> Member:
    return members(OURS, flags=["--unsafe-no-fsync", *flags]).start()


def three(members: MemberFactory) -> list[Member]:
    cluster = [members(OURS, name=name) for name in "abc"]
    start_cluster(cluster, "--heartbeat-interval=50", "--election-timeout=500")
    return cluster


def metric(server: Member, name: str) -> float:
    page = server.http("/proxy/metrics" if isinstance(server, Front) else "/metrics")[1].decode()
    return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", page, re.MULTILINE)))


def calls(member: Member, method: str) -> float:
    return metric(member, f'grpc_server_started_total{{grpc_method="{method}".*')


def memory(server: Member) -> int:
    """Return the most memory that a process has used so far, in MiB."""
    assert server.process is not None
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) >> 10


async def eventually(true: Callable[[], object], what: str) -> None:
    await asyncio.to_thread(wait_for, lambda: bool(true()), what, every=0.05)


async def watchers(member: Member, count: int) -> None:
    await eventually(lambda: metric(member, WATCHERS) == count, f"{count} watchers")


class Caller(Channel):
    """A connection. ``await caller("Put", key=b"a")`` makes a call, or raises RpcError."""

    def __init__(self, server: Member, **options: Any) -> None:
        super().__init__("127.0.0.1", server.client_port, **options)

    async def __call__(self, method: str, /, **fields: Any) -> Any:
        return await self.call(RPCS[method], **fields)

    async def read(self, key: bytes, end: bytes = b"") -> dict[bytes, bytes]:
        """Make a serializable read, which the proxy caches."""
        found = await self("Range", key=key, range_end=end, serializable=True)
        return {kv.key: kv.value for kv in found.kvs}

    async def watching(self, metadata: Sequence[tuple[str, str]] = ()) -> Watching:
        return Watching(await self.stream(RPCS["Watch"].path, metadata))

    async def watch(self, key: bytes, **fields: Any) -> Watching:
        """Return a new stream with one watch."""
        stream = await self.watching()
        created = await stream.create(key, **fields)
        assert not created.canceled, created
        return stream


class Watching:
    """A watch stream."""

    def __init__(self, call: StreamCall) -> None:
        self.call = call

    def send(self, **request: Any) -> None:
        self.call.rpc.send(pb.WatchRequest(**request).SerializeToString())

    async def next(self) -> pb.WatchResponse:
        async with asyncio.timeout(SECONDS):
            raw = await self.call.recv()
        assert raw is not None
        return pb.WatchResponse.FromString(raw)

    async def create(self, key: bytes, **fields: Any) -> pb.WatchResponse:
        self.send(create_request={"key": key, **fields})
        response = await self.next()
        assert response.created, response
        return response

    async def revisions(self, last: int) -> list[int]:
        """Return the revisions of all events up to ``last``. Other responses are errors."""
        found = [0]
        while found[-1] < last:
            response = await self.next()
            assert response.events, response
            found += [event.kv.mod_revision for event in response.events]
        return found[1:]


async def enable_auth(server: Member) -> None:
    """Create root, and the users a and b, who may use only the key with their name."""
    async with Caller(server) as caller:
        for name in ("root", "a", "b"):
            await caller("UserAdd", name=name, password="secret")
            await caller("RoleAdd", name=name)
            await caller(
                "RoleGrantPermission", name=name, perm={"permType": 2, "key": name.encode()}
            )
            await caller("UserGrantRole", user=name, role=name)
        await caller("AuthEnable")


async def log_in(server: Member, name: str) -> Caller:
    async with Caller(server) as caller:
        token = (await caller("Authenticate", name=name, password="secret")).token
    return Caller(server, metadata=[("token", token)])
