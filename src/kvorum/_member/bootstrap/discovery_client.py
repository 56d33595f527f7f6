"""Calls the discovery service, which is a cluster of etcd or Kvorum, using `kvorum.client`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from kvorum._member.config import ServerConfig
from kvorum._member.config.tls_policies import build_discovery_tls_policy
from kvorum._wire.net.tls.config import TlsConfig, TlsConfigError
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.urls import URL, parse_url
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Unavailable
from kvorum.client.rpc_methods import RANGE, RETRYABLE_PUT, WATCH, RpcMethod
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import MAX_RESPONSE_BYTES, ClientSettings, parse_login

MIN_KEEPALIVE_SECONDS: Final = 10.0
"""Minimum interval between two pings in seconds, as in grpc-go. etcd closes connections on which a
client pings too often."""

M = TypeVar("M", bound=Message)


class DiscoveryConfigError(ValueError):
    """Raised when the flags for an endpoint, the user, the password or the token are invalid."""


class DiscoveryClient:
    """Calls the discovery service. The client's session logs in, and tries one endpoint after
    another.

    The methods raise `kvorum.client.Error`, and `watch` may also raise RpcError.
    """

    def __init__(self, config: ServerConfig) -> None:
        """Raise DiscoveryConfigError if the flags are invalid."""
        self._timeout = config.discovery_request_timeout
        self._session = SharedConnectionState(_build_client_settings(config))
        self._transport = Transport(self._session)

    async def range(self, key: bytes, end: bytes = b"") -> pb.RangeResponse:
        return await self._send_request(RANGE, pb.RangeRequest(key=key, range_end=end))

    async def put(self, key: bytes, value: bytes) -> None:
        # Only this member writes this key, so it is safe to write it twice.
        await self._send_request(RETRYABLE_PUT, pb.PutRequest(key=key, value=value))

    async def _send_request(self, method: RpcMethod[M], request: Message) -> M:
        return await self._transport.run(self._session.call(method, request, self._timeout))

    async def watch(self, key: bytes, end: bytes, revision: int) -> AsyncGenerator[Any]:
        """Yield the events from ``revision`` on, until the service ends the stream."""
        create = pb.WatchCreateRequest(key=key, range_end=end, start_revision=revision)
        request = pb.WatchRequest(create_request=create)
        operation = self._session.open_stream(WATCH, request, self._timeout)
        call, response, _, _ = await self._transport.run(operation)
        # A watch stays on the endpoint that opened it. If that fails, `discovery_v3` reads the
        # members again and opens another watch, possibly on a different endpoint.
        async with call:
            while not response.canceled:
                for event in response.events:
                    yield event
                message = await call.recv()
                if message is None:
                    return
                response = pb.WatchResponse.FromString(message)
        raise Unavailable(response.cancel_reason or "watch canceled")

    async def close(self) -> None:
        await self._transport.close()


def _build_client_settings(config: ServerConfig) -> ClientSettings:
    """Convert the flags to client settings. Raises DiscoveryConfigError."""
    tls_policy = build_discovery_tls_policy(config)
    urls = tuple(
        _parse_endpoint(endpoint, secure=tls_policy is not None)
        for endpoint in config.discovery_endpoints
    )
    user, password = _parse_credentials(config)
    keepalive = config.discovery_keepalive_time
    try:
        # Read the files now instead of during the first call, so that a missing file is reported as
        # an error in the flags.
        credentials = (
            TlsCredentials(tls_policy or TlsConfig()) if any(url.is_tls for url in urls) else None
        )
    except TlsConfigError as error:
        raise DiscoveryConfigError(str(error)) from None
    return ClientSettings(
        urls,
        user,
        password,
        credentials,
        token=config.discovery_auth_token,
        connect_timeout=config.discovery_dial_timeout,
        keepalive=(
            max(MIN_KEEPALIVE_SECONDS, keepalive) if keepalive else 0.0,
            config.discovery_keepalive_timeout,
        ),
        # The service may advertise addresses that cannot be reached from here, so only those in the
        # flags are used.
        discover_endpoints=False,
        max_response_bytes=config.discovery_max_recv_bytes or MAX_RESPONSE_BYTES,
    )


def _parse_endpoint(endpoint: str, *, secure: bool) -> URL:
    """Parse an endpoint, which is a URL or just ``host:port``. ``secure`` decides whether the
    latter means TLS. Raises DiscoveryConfigError."""
    if "://" not in endpoint:
        endpoint = f"{'https' if secure else 'http'}://{endpoint}"
    try:
        return parse_url(endpoint)
    except ValueError as error:
        raise DiscoveryConfigError(f"--discovery-endpoints: {error}") from None


def _parse_credentials(config: ServerConfig) -> tuple[str, str]:
    """Return the user and password. Raises DiscoveryConfigError."""
    user, password = parse_login(config.discovery_user, config.discovery_password)
    if user and config.discovery_auth_token:
        raise DiscoveryConfigError(
            "username/password and token configurations are mutually exclusive"
        )
    if user and not password:
        raise DiscoveryConfigError(f'--discovery-user "{user}" has no password')
    return user, password or ""
