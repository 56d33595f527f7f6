"""An asyncio gRPC client for tests. See `harness.grpc_client` for the blocking client."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, Self

from harness.grpc_client import PUT, RpcMethod
from harness.polling import HANG_SECONDS
from kvorum._common.errors import Code
from kvorum._wire.http2.client import channel
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.core import Limits, RpcError
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.urls import URL

CLIENT_LIMITS = Limits(max_receive_message=2**31 - 1, keepalive_interval=0.0)
_MAX_ATTEMPTS = 3
"""Maximum number of attempts per call. Only calls that the server never processed are retried."""

MetadataPairs = Iterable[tuple[str, str]]


class GrpcChannel(channel.Channel):
    """A gRPC channel, using TLS if ``credentials`` is set.

    ``path`` names a Unix socket to use instead of the host and port. ``metadata`` is sent with each
    call.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        path: str | None = None,
        credentials: TlsCredentials | None = None,
        metadata: MetadataPairs = (),
        limits: Limits = CLIENT_LIMITS,
    ) -> None:
        url = URL("https" if credentials else "http", f"{host}:{port}")
        if path is not None:
            url = URL("unixs" if credentials else "unix", "", path)
        super().__init__(url, credentials, limits, connect_timeout=HANG_SECONDS)
        self._metadata = tuple(metadata)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def call(
        self,
        rpc: RpcMethod,
        /,
        *,
        timeout: float = HANG_SECONDS,  # noqa: ASYNC109
        **fields: Any,
    ) -> Any:
        """Call a unary method and return the parsed response. Raises RpcError if the call fails."""
        message = rpc.request(**fields).SerializeToString()
        return rpc.response.FromString(await self.unary(rpc.path, message, timeout=timeout))

    async def put(self, key: bytes, value: bytes = b"", **fields: Any) -> int:
        """Put a key and return the new revision."""
        return int((await self.call(PUT, key=key, value=value, **fields)).header.revision)

    async def expect_error(self, rpc: RpcMethod, **fields: Any) -> tuple[Code, str]:
        """Make a call that is expected to fail, and return its status code and message."""
        return await self.expect_raw_error(rpc.path, rpc.request(**fields).SerializeToString())

    async def expect_raw_error(self, path: str, message: bytes) -> tuple[Code, str]:
        try:
            await self.unary(path, message, timeout=HANG_SECONDS)
        except RpcError as error:
            return Code(error.code), error.message
        raise AssertionError(f"{path} unexpectedly succeeded")

    async def unary(
        self,
        path: str,
        message: bytes,
        *,
        timeout: float = 600.0,  # noqa: ASYNC109 - it is sent to the server
        metadata: MetadataPairs = (),
    ) -> bytes:
        """Send a serialized request and return the serialized response."""
        args = path, message, timeout, (*self._metadata, *metadata)
        for attempt in range(_MAX_ATTEMPTS):
            call = self.try_start_unary(*args) or await self.start_unary(*args)
            try:
                return await call.future
            except asyncio.CancelledError:
                call.rpc.cancel()
                raise
            except RpcError:
                if not call.rpc.unprocessed or attempt + 1 == _MAX_ATTEMPTS:
                    raise
        raise AssertionError("not reached")

    async def open_stream(
        self,
        path: str,
        metadata: MetadataPairs = (),
        timeout: float | None = None,  # noqa: ASYNC109 - it is sent to the server
    ) -> StreamCall:
        """Open a stream. Unlike the base class method, this one can send a timeout to the
        server."""
        conn = self._get_ready_connection() or await self._wait_for_connection(None)
        return StreamCall(conn, self._header_cache.get(path, (*self._metadata, *metadata), timeout))
