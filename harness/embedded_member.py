"""Runs a member in the test's process and event loop, and connects a client to it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from harness.async_grpc_client import GrpcChannel
from harness.async_runner import async_test as async_test  # re-exported for convenience
from harness.async_runner import poll_until
from harness.free_ports import free_port
from harness.polling import HANG_SECONDS
from kvorum._common.errors import Code, EtcdError
from kvorum._member.config import ServerConfig, make_config, parse_urls
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.core import RpcError
from kvorum._wire.http2.server.memory_budget import MemoryBudget
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member


def make_member_config(directory: Path, **settings: Any) -> ServerConfig:
    """Return a member configuration with free ports and fsync disabled."""
    client, peer = (parse_urls(f"http://127.0.0.1:{free_port()}") for _ in range(2))
    defaults: dict[str, Any] = {
        "data_dir": str(directory / "data"),
        "name": "m",
        "listen_client_urls": client,
        "advertise_client_urls": settings.get("listen_client_urls", client),
        "listen_peer_urls": peer,
        "initial_advertise_peer_urls": peer,
        "unsafe_no_fsync": True,
    }
    return make_config(**(defaults | settings))


class MemberClient(GrpcChannel):
    """A connection to the member described by ``config``. ``token`` is sent with every call."""

    def __init__(self, config: ServerConfig, token: str | None = None) -> None:
        self._config = config
        metadata = [] if token is None else [("token", token)]
        super().__init__("127.0.0.1", config.listen_client_urls[0].port, metadata=metadata)

    def new_connection(self, token: str | None = None) -> MemberClient:
        """Return a new client for the same member."""
        return MemberClient(self._config, token)


def to_grpc_status(error: type[EtcdError]) -> tuple[Code, str]:
    """Return the gRPC code and message of an etcd error."""
    return error.code, error.message


def make_inprocess_member(config: ServerConfig) -> Member:
    """Create a member that uses no subprocesses."""
    member = Member(config)
    member.runs_sidecar_inline = True
    return member


async def start_member_and_client(config: ServerConfig) -> tuple[Member, MemberClient]:
    """Start a member and return ``(member, client)``. The caller must stop the member."""
    member = make_inprocess_member(config)
    await member.start()
    return member, MemberClient(config)


@asynccontextmanager
async def run_member_with_config(
    config: ServerConfig,
) -> AsyncIterator[tuple[Member, MemberClient]]:
    """Run a member, wait until the cluster version is set, and yield ``(member, client)``."""
    # Do not use the member as a context manager. Some tests make it fail on purpose, and leaving
    # the ``async with`` block would then raise an exception.
    member, client = await start_member_and_client(config)
    try:
        await poll_until(lambda: member.server.state.cluster.version)
        budget = member.server.budget
        yield member, client
        budget.check_invariants()
    finally:
        await client.close()
        await member.stop()
    await assert_budget_unused(budget)


async def assert_budget_unused(budget: MemoryBudget) -> None:
    """Check a budget whose calls and connections have been ended. Canceled requests still count
    until the garbage collector finds them."""

    def get_usage() -> tuple[int, ...]:
        return budget.calls, budget.charged, budget.used - budget.canceled

    with suppress(TimeoutError):
        async with asyncio.timeout(HANG_SECONDS):
            await poll_until(lambda: not any(get_usage()))
    budget.check_invariants()
    assert not any(get_usage()), f"leaked calls, charged bytes and used bytes: {get_usage()}"


@asynccontextmanager
async def run_embedded_member(
    directory: Path, **settings: Any
) -> AsyncIterator[tuple[Member, MemberClient]]:
    """Run a member that stores its data in ``directory``, and yield ``(member, client)``."""
    async with run_member_with_config(make_member_config(directory, **settings)) as pair:
        yield pair


async def read_stream_message(stream: StreamCall, message_type: Any) -> Any:
    """Return the next message, or None at the end of the stream."""
    async with asyncio.timeout(HANG_SECONDS):
        message = await stream.recv()
    return None if message is None else message_type.FromString(message)


async def wait_for_stream_end(stream: StreamCall) -> tuple[Code, str]:
    """Discard the remaining messages and return the stream's final status."""
    try:
        async with asyncio.timeout(HANG_SECONDS):
            while await stream.recv() is not None:
                pass
    except RpcError as error:
        return Code(error.code), error.message
    return Code.OK, ""


def txn_op(kind: str, **fields: Any) -> pb.RequestOp:
    """Build a transaction operation, for example ``txn_op("put", key=b"k")``."""
    return pb.RequestOp(**{f"request_{kind}": fields})
