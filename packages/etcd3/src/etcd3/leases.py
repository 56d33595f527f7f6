"""Leases. They are not renewed automatically, so the application must refresh them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum._wire.pb import etcdserverpb as pb

if TYPE_CHECKING:
    from etcd3.client import MultiEndpointEtcd3Client


class Lease:
    """A lease. ``ttl`` is its time to live, in seconds. Reading `remaining_ttl`, `granted_ttl` or
    `keys` sends a request to the server."""

    def __init__(self, lease_id: int, ttl: int, etcd_client: MultiEndpointEtcd3Client) -> None:
        self.id = lease_id
        self.ttl = ttl
        self.etcd_client = etcd_client

    def __repr__(self) -> str:
        return f"<Lease {self.id:x}, ttl={self.ttl}>"

    def revoke(self) -> None:
        """Revoke the lease and delete its keys. Raises RpcError if the lease no longer exists."""
        self.etcd_client.revoke_lease(self.id)

    def refresh(self) -> list[pb.LeaseKeepAliveResponse]:
        """Renew the lease, and return a list with a single response. The response's ``TTL`` is 0 if
        the lease has expired or been revoked."""
        return list(self.etcd_client.refresh_lease(self.id))

    @property
    def remaining_ttl(self) -> int:
        """Seconds until the lease expires, or -1 if it has already expired or been revoked."""
        return self.etcd_client.get_lease_info(self.id).TTL

    @property
    def granted_ttl(self) -> int:
        """The TTL that the server granted, in seconds. Each refresh resets the remaining time to
        this value."""
        return self.etcd_client.get_lease_info(self.id).grantedTTL

    @property
    def keys(self) -> list[bytes]:
        """The keys that are attached to the lease."""
        return list(self.etcd_client.get_lease_info(self.id).keys)
