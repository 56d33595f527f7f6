"""A member inside the test's own process, on the test's own event loop, and a client of it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvorum.common.config import ServerConfig, make_config, parse_urls
from kvorum.common.errors import Code, EtcdError
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.h2.core import RpcError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.embed import Member
from tests.harness.channels import CALL_TIMEOUT_SECONDS, GrpcChannel
from tests.harness.loops import async_test as async_test  # for those who use the rest
from tests.harness.loops import poll_until
from tests.harness.ports import free_port


def make_member_config(directory: Path, **settings: Any) -> ServerConfig:
    """Settings of a member with a port of its own, and without waiting for the disk."""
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
    """A connection to the member with these settings. All calls carry ``token``, if any."""

    def __init__(self, config: ServerConfig, token: str | None = None) -> None:
        self._config = config
        metadata = [] if token is None else [("token", token)]
        super().__init__("127.0.0.1", config.listen_client_urls[0].port, metadata=metadata)

    def new_connection(self, token: str | None = None) -> MemberClient:
        """A second connection to the same member."""
        return MemberClient(self._config, token)


def to_grpc_status(error: type[EtcdError]) -> tuple[Code, str]:
    """What a client sees of one of etcd's errors."""
    return error.code, error.message


def make_inprocess_member(config: ServerConfig) -> Member:
    """A member that does everything in this process."""
    member = Member(config)
    member.runs_sidecar_inline = True
    return member


async def start_member_and_client(config: ServerConfig) -> tuple[Member, MemberClient]:
    """A member that the test stops itself, and a client of it."""
    member = make_inprocess_member(config)
    await member.start()
    return member, MemberClient(config)


@asynccontextmanager
async def run_member_with_config(
    config: ServerConfig,
) -> AsyncIterator[tuple[Member, MemberClient]]:
    """A member that serves and has come to rest, and a client of it."""
    # Tests make members fail on purpose, which leaving an ``async with`` block would raise.
    member, client = await start_member_and_client(config)
    try:
        await poll_until(lambda: member.server.state.cluster.version)
        yield member, client
    finally:
        await client.close()
        await member.stop()


@asynccontextmanager
async def run_embedded_member(
    directory: Path, **settings: Any
) -> AsyncIterator[tuple[Member, MemberClient]]:
    """The same in a folder of the test's own."""
    async with run_member_with_config(make_member_config(directory, **settings)) as pair:
        yield pair


async def read_stream_message(stream: StreamCall, message_type: Any) -> Any:
    """The next message of a stream; None after the last."""
    async with asyncio.timeout(CALL_TIMEOUT_SECONDS):
        message = await stream.recv()
    return None if message is None else message_type.FromString(message)


async def wait_for_stream_end(stream: StreamCall) -> tuple[Code, str]:
    """How a stream ends, whatever comes before."""
    try:
        async with asyncio.timeout(CALL_TIMEOUT_SECONDS):
            while await stream.recv() is not None:
                pass
    except RpcError as error:
        return Code(error.code), error.message
    return Code.OK, ""


def txn_op(kind: str, **fields: Any) -> pb.RequestOp:
    """One operation of a transaction: ``txn_op("put", key=b"k")``."""
    return pb.RequestOp(**{f"request_{kind}": fields})
