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

from kvorum.client.errors import NO_TOKEN
from kvorum.client.methods import AUTHENTICATE, GRANT, KEEP_ALIVE, PUT, RANGE
from kvorum.common.h2.client.connection import Metadata
from kvorum.common.h2.core.status import RpcError
from kvorum.common.keyranges import below
from kvorum.common.log import get_logger
from kvorum.common.pb import etcdserverpb as pb

RETRY_SECONDS: Final = 1.0

lg = get_logger()


@dataclass(eq=False)
class Resolver:
    """``address`` is this proxy's. ``prefix`` is empty if it does not register. ``ask`` makes a
    call as a client would. The proxy logs in as ``user`` if the cluster requires it."""

    ask: Callable[[str, Message, Metadata], Awaitable[bytes]] = field(repr=False)
    address: str
    prefix: str
    user: str = ""
    password: str = field(default="", repr=False)
    _login: Metadata = field(default=(), repr=False)

    async def members(self, metadata: Metadata) -> pb.MemberListResponse:
        """Return the registered proxies as members, or else this one, so that clients that follow
        the member list stay with the proxies. ``metadata`` is the client's. Raises RpcError."""
        response = pb.MemberListResponse()
        if self.prefix:
            key, end = below(f"{self.prefix}/".encode())
            request = pb.RangeRequest(key=key, range_end=end)
            # With a user of its own, the proxy does not need clients to have this permission.
            ask = self._ask_as_proxy if self.user else partial(self._ask_as_client, metadata)
            for kv in pb.RangeResponse.FromString(await ask(RANGE.path, request)).kvs:
                with suppress(ValueError, LookupError, TypeError):  # not written by a proxy
                    entry = json.loads(kv.value)
                    name, urls = json.loads(entry["Metadata"])["name"], [entry["Addr"]]
                    response.members.append(pb.Member(name=name, clientURLs=urls))
        if not response.members:
            response.members.add(name=socket.gethostname(), clientURLs=[self.address])
        return response

    async def register(self, ttl: int) -> None:
        """Keep this proxy's address below the prefix, with a lease of ``ttl`` seconds."""
        while True:
            try:
                await self._register_once(ttl)
            except RpcError as error:
                hint = {"hint": "set --resolver-user"} if error.message in NO_TOKEN else {}
                lg.warn("failed to register gRPC proxy", error=error, **hint)
            await asyncio.sleep(RETRY_SECONDS)

    async def _register_once(self, ttl: int) -> None:
        """Register, and return when the lease is gone. Raises RpcError."""
        compact = partial(json.dumps, separators=(",", ":"))
        entry = {"Op": 0, "Addr": self.address, "Metadata": compact({"name": socket.gethostname()})}
        key, value = f"{self.prefix}/{self.address}".encode(), compact(entry).encode()
        granted = await self._ask_as_proxy(GRANT.path, pb.LeaseGrantRequest(TTL=ttl))
        lease = pb.LeaseGrantResponse.FromString(granted).ID
        await self._ask_as_proxy(PUT.path, pb.PutRequest(key=key, value=value, lease=lease))
        lg.info("registered gRPC proxy with lease", addr=self.address, lease_ttl=ttl)
        while True:
            renewed = await self._ask_as_proxy(KEEP_ALIVE.path, pb.LeaseKeepAliveRequest(ID=lease))
            if pb.LeaseKeepAliveResponse.FromString(renewed).TTL <= 0:
                return
            await asyncio.sleep(ttl / 3)

    async def _ask_as_client(self, metadata: Metadata, path: str, request: Message) -> bytes:
        copy = type(request)()
        copy.CopyFrom(request)  # the call may add the namespace
        return await self.ask(path, copy, metadata)

    async def _ask_as_proxy(self, path: str, request: Message) -> bytes:
        try:
            return await self._ask_as_client(self._login, path, request)
        except RpcError as error:
            if not self.user or error.message not in NO_TOKEN:
                raise
        login = pb.AuthenticateRequest(name=self.user, password=self.password)
        response = pb.AuthenticateResponse.FromString(await self.ask(AUTHENTICATE.path, login, ()))
        self._login = (("token", response.token),)
        return await self._ask_as_client(self._login, path, request)
