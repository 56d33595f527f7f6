"""Runs gateways and proxies as subprocesses. Includes a client that never retries or reconnects."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from harness.async_grpc_client import GrpcChannel
from harness.member_process import (
    KVORUM_BINARY,
    MemberExitedError,
    MemberFactory,
    MemberProcess,
)
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from kvorum._member.api.method_table import METHODS
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.pb import etcdserverpb as pb

WATCH_TIMEOUT_SECONDS: Final = 60.0
RPCS_BY_NAME: Final = {rpc.name: rpc for path, rpc in METHODS.items() if "grpc." not in path}
REQUIRE_LEADER: Final = (("hasleader", "true"),)
WATCHER_COUNT_METRIC: Final = "etcd_debugging_mvcc_watcher_total"
_READY_MESSAGES: Final = ("ready to proxy client requests", "started gRPC proxy")


class ProxyProcess(MemberProcess):
    """A ``kvorum gateway`` or ``kvorum grpc-proxy`` process. `name` selects the subcommand."""

    def build_command(self) -> list[str]:
        return [
            str(KVORUM_BINARY),
            self.name,
            "start",
            f"--listen-addr={self.endpoint}",
            *self.flags,
        ]

    def _is_healthy(self) -> bool:
        if not self.running:
            raise MemberExitedError(f"{self.name} exited with {self.exit_code}:\n{self.log_tail()}")
        return any(line in self.log_text() for line in _READY_MESSAGES)


def create_proxy_process(members: MemberFactory, command: str, *flags: str) -> ProxyProcess:
    process = ProxyProcess(
        KVORUM_BINARY,
        members.directory / f"{command}-{len(members.members)}",
        flags=flags,
        name=command,
    )
    members.members.append(process)
    return process


def start_gateway_or_proxy(
    members: MemberFactory, command: str, backends: Sequence[MemberProcess], *flags: str
) -> MemberProcess:
    endpoints = ",".join(member.endpoint for member in backends)
    return create_proxy_process(members, command, f"--endpoints={endpoints}", *flags).start()


def start_grpc_proxy(
    members: MemberFactory, backends: Sequence[MemberProcess], *flags: str
) -> MemberProcess:
    return start_gateway_or_proxy(members, "grpc-proxy", backends, *flags)


def get_startup_error(members: MemberFactory, command: str, *flags: str) -> str:
    """Run a command that is expected to fail at startup, and return its error line.

    Assert that nothing but usage text follows that line.
    """
    process = create_proxy_process(members, command, *flags)
    process.spawn()
    assert process.wait_exit() not in (0, None)
    line, *rest = [line for line in process.log_text().splitlines() if not line.startswith("{")]
    assert line.startswith("Error: ")
    assert rest[:1] in ([], ["Usage:"])
    return line


def start_single_member(members: MemberFactory, *flags: str) -> MemberProcess:
    return members(KVORUM_BINARY, flags=["--unsafe-no-fsync", *flags]).start()


def start_three_members(members: MemberFactory) -> list[MemberProcess]:
    cluster = [members(KVORUM_BINARY, name=name) for name in "abc"]
    start_cluster(cluster, "--heartbeat-interval=50", "--election-timeout=500")
    return cluster


def read_metric(server: MemberProcess, name: str) -> float:
    page = server.http_get("/proxy/metrics" if isinstance(server, ProxyProcess) else "/metrics")[
        1
    ].decode()
    return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", page, re.MULTILINE)))


def count_grpc_calls(member: MemberProcess, method: str) -> float:
    return read_metric(member, f'grpc_server_started_total{{grpc_method="{method}".*')


def read_peak_memory_mib(server: MemberProcess) -> int:
    """Return the peak memory use of a process, in MiB."""
    assert server.process is not None
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) >> 10


async def eventually(condition: Callable[[], object], description: str) -> None:
    await asyncio.to_thread(wait_for, lambda: bool(condition()), description, interval=0.05)


async def wait_for_watcher_count(member: MemberProcess, count: int) -> None:
    await eventually(
        lambda: read_metric(member, WATCHER_COUNT_METRIC) == count, f"{count} watchers"
    )


class RpcClient(GrpcChannel):
    """A gRPC connection. Make calls with ``await client("Put", key=b"a")``. A call that fails
    raises `RpcError`."""

    def __init__(self, server: MemberProcess, **options: Any) -> None:
        super().__init__("127.0.0.1", server.client_port, **options)

    async def __call__(self, method: str, /, **fields: Any) -> Any:
        return await self.call(RPCS_BY_NAME[method], **fields)

    async def read_serializable(self, key: bytes, end: bytes = b"") -> dict[bytes, bytes]:
        """Make a serializable read, which the proxy caches."""
        response = await self("Range", key=key, range_end=end, serializable=True)
        return {kv.key: kv.value for kv in response.kvs}

    async def open_watch_stream(self, metadata: Sequence[tuple[str, str]] = ()) -> WatchStream:
        return WatchStream(await self.open_stream(RPCS_BY_NAME["Watch"].path, metadata))

    async def watch(self, key: bytes, **fields: Any) -> WatchStream:
        """Return a new stream with one watch."""
        stream = await self.open_watch_stream()
        created = await stream.create_watch(key, **fields)
        assert not created.canceled, created
        return stream


class WatchStream:
    """A watch stream."""

    def __init__(self, call: StreamCall) -> None:
        self.call = call

    def send(self, **request: Any) -> None:
        self.call.rpc.send(pb.WatchRequest(**request).SerializeToString())

    async def receive(self) -> pb.WatchResponse:
        async with asyncio.timeout(WATCH_TIMEOUT_SECONDS):
            raw = await self.call.recv()
        assert raw is not None
        return pb.WatchResponse.FromString(raw)

    async def create_watch(self, key: bytes, **fields: Any) -> pb.WatchResponse:
        self.send(create_request={"key": key, **fields})
        response = await self.receive()
        assert response.created, response
        return response

    async def collect_revisions(self, last: int) -> list[int]:
        """Return the revisions of all events up to revision ``last``.

        Fail if a response contains no events.
        """
        revisions = [0]
        while revisions[-1] < last:
            response = await self.receive()
            assert response.events, response
            revisions += [event.kv.mod_revision for event in response.events]
        return revisions[1:]


async def enable_auth(server: MemberProcess) -> None:
    """Enable auth and create the users "root", "a" and "b".

    User "a" can access only the key "a", and user "b" only the key "b".
    """
    async with RpcClient(server) as client:
        for name in ("root", "a", "b"):
            await client("UserAdd", name=name, password="secret")
            await client("RoleAdd", name=name)
            await client(
                "RoleGrantPermission", name=name, perm={"permType": 2, "key": name.encode()}
            )
            await client("UserGrantRole", user=name, role=name)
        await client("AuthEnable")


async def log_in(server: MemberProcess, name: str) -> RpcClient:
    async with RpcClient(server) as client:
        token = (await client("Authenticate", name=name, password="secret")).token
    return RpcClient(server, metadata=[("token", token)])
