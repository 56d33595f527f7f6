"""Lets leases expire by the test's clock. The member grants them for much longer than requested."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from harness.faults.clock import clock
from harness.faults.store import Store
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import rpc_methods as rpc

_EXTRA_SECONDS: Final = 3600


class Grant(NamedTuple):
    who: str
    ttl: int
    expires_at: float


class Leases:
    """``on_end`` gets the owner and the keys of each lease that ends without a client's request."""

    def __init__(self, store: Store, on_end: Callable[[str, list[bytes]], None]) -> None:
        self.live: dict[int, Grant] = {}
        self._store = store
        self._on_end = on_end

    def translate_request(self, path: str, message: bytes) -> bytes:
        if path != rpc.LEASE_GRANT.path:
            return message
        request = pb.LeaseGrantRequest.FromString(message)
        request.TTL += _EXTRA_SECONDS
        return request.SerializeToString()

    def translate_response(self, who: str, path: str, message: bytes, raw: bytes) -> bytes:
        if path == rpc.LEASE_GRANT.path:
            response = pb.LeaseGrantResponse.FromString(raw)
            response.TTL -= _EXTRA_SECONDS
            self.live[response.ID] = Grant(who, response.TTL, clock.now + response.TTL)
        elif path == rpc.KEEP_ALIVE.path:
            response = pb.LeaseKeepAliveResponse.FromString(raw)
            if response.TTL > 0 and (grant := self.live.get(response.ID)):
                response.TTL = grant.ttl
                self.live[response.ID] = grant._replace(expires_at=clock.now + grant.ttl)
        elif path == rpc.TIME_TO_LIVE.path:
            response = pb.LeaseTimeToLiveResponse.FromString(raw)
            if response.TTL > 0 and (grant := self.live.get(response.ID)):
                response.TTL, response.grantedTTL = int(grant.expires_at - clock.now), grant.ttl
        else:
            if path == rpc.LEASE_REVOKE.path:
                self.live.pop(pb.LeaseRevokeRequest.FromString(message).ID, None)
            return raw
        return response.SerializeToString()

    @property
    def next_expiry(self) -> float:
        return min((grant.expires_at for grant in self.live.copy().values()), default=inf)

    def end(self, should_end: Callable[[Grant], bool]) -> None:
        for lease_id, grant in self.live.copy().items():
            if should_end(grant):
                request = pb.LeaseTimeToLiveRequest(ID=lease_id, keys=True)
                self._on_end(grant.who, list(self._store.call(rpc.TIME_TO_LIVE, request).keys))
                self._revoke(lease_id)

    def restore(self, backup: dict[int, Grant]) -> None:
        """As after a restart, each lease has its whole lifetime again."""
        for lease_id in self.live.keys() - backup.keys():
            self._revoke(lease_id)
        for lease_id, grant in backup.items():
            if lease_id not in self.live:
                request = pb.LeaseGrantRequest(ID=lease_id, TTL=grant.ttl + _EXTRA_SECONDS)
                self._store.call(rpc.LEASE_GRANT, request)
            self.live[lease_id] = grant._replace(expires_at=clock.now + grant.ttl)

    def _revoke(self, lease_id: int) -> None:
        self.live.pop(lease_id, None)
        with suppress(RpcError):  # a client has revoked it, without waiting for the response
            self._store.call(rpc.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease_id))
