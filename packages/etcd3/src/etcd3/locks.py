"""Locks that use the same keys as python-etcd3, so that the two libraries can share a lock."""

from __future__ import annotations

from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Self
from uuid import uuid4

from etcd3.exceptions import Etcd3Exception, RevisionCompactedError, RpcError, WatchTimedOut
from etcd3.leases import Lease
from etcd3.transactions import Create, Delete, Get, Put, Txn, Value
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import RETRYABLE_TXN

if TYPE_CHECKING:
    from etcd3.client import MultiEndpointEtcd3Client


class Lock:
    """A lock that expires ``ttl`` seconds after it was acquired or last refreshed.

    The holder is whoever created the key ``/locks/NAME``. The lock is neither fair nor reentrant.
    """

    lock_prefix = "/locks/"

    def __init__(self, name: str, ttl: int = 60, *, etcd_client: MultiEndpointEtcd3Client) -> None:
        self.name = name
        self.ttl = ttl
        self.etcd_client = etcd_client
        self.key = self.lock_prefix + name
        self.uuid = uuid4().bytes
        """The value that is stored in the lock's key while this object holds the lock."""
        self.lease: Lease | None = None

    def acquire(self, timeout: float | None = 10) -> bool:
        """Acquire the lock, and return whether that succeeded. Wait up to ``timeout`` seconds, or
        indefinitely if ``timeout`` is None."""
        deadline = None if timeout is None else monotonic() + timeout
        while revision := self._try_acquire():
            remaining = None if deadline is None else deadline - monotonic()
            if remaining is not None and remaining <= 0:
                return False
            try:
                # Watch from the revision of the failed attempt, in case the lock has been released
                # in the meantime.
                self.etcd_client.watch_once(self.key, remaining, start_revision=revision + 1)
            except WatchTimedOut:
                if deadline is not None and monotonic() >= deadline:
                    return False
            except RevisionCompactedError:
                continue
        return True

    def _try_acquire(self) -> int:
        """Try to create the lock's key. Return 0 on success. If the key already exists, return a
        revision at which it existed."""
        lease = self.etcd_client.lease(self.ttl)
        txn = Txn([Create(self.key) == 0], [Put(self.key, self.uuid, lease)], [Get(self.key)])
        try:
            # Retrying is safe: the lease ID shows whether an earlier try created the key.
            response = self.etcd_client._send_request(RETRYABLE_TXN, txn.build_request())
            if response.succeeded or response.responses[0].response_range.kvs[0].lease == lease.id:
                self.lease = lease
                return 0
            return response.header.revision
        finally:
            # If the request raised an error, it might still have created the key. Revoking the
            # lease deletes that key. If the revocation fails too, the lease eventually expires.
            if self.lease is not lease:
                with suppress(Etcd3Exception, RpcError):
                    lease.revoke()

    def release(self) -> bool:
        """Release the lock. Return False if this object did not hold it."""
        return self.etcd_client.transaction([Value(self.key) == self.uuid], [Delete(self.key)])[0]

    def refresh(self) -> list[pb.LeaseKeepAliveResponse]:
        """Renew the lock's lease, like `Lease.refresh`. Raises ValueError if it is called before
        `acquire`."""
        if self.lease is None:
            raise ValueError(f"the lock {self.name!r} has not been acquired")
        return self.lease.refresh()

    def is_acquired(self) -> bool:
        """Ask a server whether this object holds the lock."""
        return self.etcd_client.get(self.key)[0] == self.uuid

    def __enter__(self) -> Self:
        # Wait indefinitely. This differs from python-etcd3, which gives up after ten seconds and
        # then runs the block without holding the lock.
        self.acquire(timeout=None)
        return self

    def __exit__(self, *exc: object) -> None:
        self.release()
