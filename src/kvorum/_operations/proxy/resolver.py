"""Lets proxies register in the cluster, in the format of etcd's resolver, and list each other."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from google.protobuf.message import Message

from kvorum._common.key_ranges import prefix_range
from kvorum._common.log import get_logger
from kvorum._wire.http2.client.connection import Metadata
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import INVALID_TOKEN_MESSAGES
from kvorum.client.rpc_methods import AUTHENTICATE, KEEP_ALIVE, LEASE_GRANT, PUT, RANGE

RETRY_SECONDS: Final = 1.0

lg = get_logger()


@dataclass(eq=False)
class ProxyEndpointRegistry:
    """Registers this proxy's ``address`` under ``prefix``, and lists the registered proxies.

    An empty ``prefix`` disables registration. ``send_request`` makes a call as a client would. The
    proxy logs in as ``user`` if the cluster requires it.
    """

    send_request: Callable[[str, Message, Metadata], Awaitable[bytes]] = field(repr=False)
    address: str
    prefix: str
    user: str = ""
    password: str = field(default="", repr=False)
    _auth_metadata: Metadata = field(default=(), repr=False)

    async def list_proxies(self, metadata: Metadata) -> pb.MemberListResponse:
        """Return the registered proxies as members, or else this one, so that clients that follow
        the member list stay with the proxies. ``metadata`` is the client's. Raises RpcError."""
        response = pb.MemberListResponse()
        if self.prefix:
            key, end = prefix_range(f"{self.prefix}/".encode())
            request = pb.RangeRequest(key=key, range_end=end)
            # With a user of its own, the proxy does not need clients to have this permission.
            send = (
                self._request_as_proxy if self.user else partial(self._request_as_client, metadata)
            )
            for kv in pb.RangeResponse.FromString(await send(RANGE.path, request)).kvs:
                with suppress(ValueError, LookupError, TypeError):  # not written by a proxy
                    entry = json.loads(kv.value)
                    name, urls = json.loads(entry["Metadata"])["name"], [entry["Addr"]]
                    response.members.append(pb.Member(name=name, clientURLs=urls))
        if not response.members:
            response.members.add(name=socket.gethostname(), clientURLs=[self.address])
        return response

    async def keep_registered(self, ttl: int) -> None:
        """Keep this proxy's address registered under the prefix, with a lease of ``ttl``
        seconds."""
        while True:
            try:
                await self._register_and_renew_lease(ttl)
            except RpcError as error:
                hint = (
                    {"hint": "set --resolver-user"}
                    if error.message in INVALID_TOKEN_MESSAGES
                    else {}
                )
                lg.warn("failed to register gRPC proxy", error=error, **hint)
            await asyncio.sleep(RETRY_SECONDS)

    async def _register_and_renew_lease(self, ttl: int) -> None:
        """Register, and return when the lease is gone. Raises RpcError."""
        to_json = partial(json.dumps, separators=(",", ":"))
        entry = {"Op": 0, "Addr": self.address, "Metadata": to_json({"name": socket.gethostname()})}
        key, value = f"{self.prefix}/{self.address}".encode(), to_json(entry).encode()
        grant_response = await self._request_as_proxy(
            LEASE_GRANT.path, pb.LeaseGrantRequest(TTL=ttl)
        )
        lease = pb.LeaseGrantResponse.FromString(grant_response).ID
        await self._request_as_proxy(PUT.path, pb.PutRequest(key=key, value=value, lease=lease))
        lg.info("registered gRPC proxy with lease", addr=self.address, lease_ttl=ttl)
        while True:
            renewal = await self._request_as_proxy(
                KEEP_ALIVE.path, pb.LeaseKeepAliveRequest(ID=lease)
            )
            if pb.LeaseKeepAliveResponse.FromString(renewal).TTL <= 0:
                return
            await asyncio.sleep(ttl / 3)

    async def _request_as_client(self, metadata: Metadata, path: str, request: Message) -> bytes:
        copy = type(request)()
        copy.CopyFrom(request)  # the call may add the namespace
        return await self.send_request(path, copy, metadata)

    async def _request_as_proxy(self, path: str, request: Message) -> bytes:
        try:
            return await self._request_as_client(self._auth_metadata, path, request)
        except RpcError as error:
            if not self.user or error.message not in INVALID_TOKEN_MESSAGES:
                raise
        login = pb.AuthenticateRequest(name=self.user, password=self.password)
        response = pb.AuthenticateResponse.FromString(
            await self.send_request(AUTHENTICATE.path, login, ())
        )
        self._auth_metadata = (("token", response.token),)
        return await self._request_as_client(self._auth_metadata, path, request)
