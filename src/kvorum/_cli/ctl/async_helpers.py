"""Helpers for commands that need an event loop, such as watches and locks."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from kvorum._cli.ctl.connection import TlsFlags, make_client_settings
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import CommandError
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Unavailable, to_client_error
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.rpc_methods import RANGE_STREAM
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import ClientSettings

T = TypeVar("T")


class ClusterConnections:
    """Connections to one cluster, with the settings for them."""

    def __init__(self, settings: ClientSettings) -> None:
        self.session = SharedConnectionState(settings)
        self.transport = Transport(self.session)
        self.view = SessionWithOptions(self.session)


def run_with_connections(
    invocation: Invocation, work: Callable[[ClusterConnections], Awaitable[T]]
) -> T:
    """Run ``work`` on an event loop, with connections to the servers that the flags specify. Close
    the connections at the end."""
    settings = make_client_settings(
        invocation, list(invocation["endpoints"]), TlsFlags.from_invocation(invocation)
    )

    async def run_and_close() -> T:
        connections = ClusterConnections(settings)
        try:
            return await work(connections)
        finally:
            await connections.transport.close()

    return asyncio.run(run_and_close())


async def run_subprocess(command: Sequence[str], environ: dict[str, str]) -> int:
    """Run a subprocess with these additional environment variables, and return its exit code. If
    this process is stopped, the subprocess is stopped, too."""
    try:
        process = await asyncio.create_subprocess_exec(*command, env={**os.environ, **environ})
    except OSError as error:
        is_missing = isinstance(error, FileNotFoundError)
        reason = "executable file not found in $PATH" if is_missing else error.strerror
        raise CommandError(f'exec: "{command[0]}": {reason}') from None
    try:
        return await process.wait()
    finally:
        # Wait until it exits, so that a lock is not released while the program is still working.
        if process.returncode is None:
            process.terminate()
            await process.wait()


def fetch_streamed_range(invocation: Invocation, request: pb.RangeRequest) -> pb.RangeResponse:
    """Send a range request whose response arrives in parts, and combine them."""

    async def read_chunks(connections: ClusterConnections) -> pb.RangeResponse:
        response = pb.RangeResponse()
        stream, chunk, _, _ = await connections.transport.run(
            connections.session.open_stream(
                RANGE_STREAM, request, connections.view.timeout, half_close=True
            )
        )
        response.MergeFrom(chunk.range_response)
        try:
            async with asyncio.timeout(connections.view.timeout):
                while (raw := await stream.recv()) is not None:
                    response.MergeFrom(pb.RangeStreamResponse.FromString(raw).range_response)
        except RpcError as error:
            raise to_client_error(error) from None
        except TimeoutError:
            raise Unavailable("the response was not complete before the timeout") from None
        finally:
            stream.cancel()
        return response

    return run_with_connections(invocation, read_chunks)
