"""Keeps a restore from bringing back entries that were invalidated after the backup.

Entries only count while the key ``generation`` holds the ID of the cluster, so each read includes
that key. Every restore creates a cluster with a new ID, except for ``snapshot restore`` with the
old token and URLs, which revokes the key's lease instead. The next writer then deletes all entries.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from kvorum._toolkit.lowlevel import FORMAT_KEY, LaterFormat, get_view
from kvorum.client import Client, Condition, Entry, Error, Get, Key, Put
from kvorum.client.internal import send
from kvorum.client.rpc_methods import IDEMPOTENT_TXN, LEASE_GRANT, LEASE_REVOKE
from kvorum.common.reserved_names import UNTIL_RESTORE_TTL
from kvorum.integrations.django.cache_entries import STORED_CACHE, delete_scope
from kvorum.pb import etcdserverpb as pb

_KEY: Final = Key("generation")


class Snapshot(NamedTuple):
    """The result of one read."""

    revision: int
    found: dict[str, Entry]


class Generation:
    """What this process knows about the generation. Its threads share this."""

    def __init__(self) -> None:
        self._cluster = b""
        self.is_current = False
        """Whether the entries counted at the latest read."""

    @property
    def condition(self) -> Condition:
        """That the entries still count."""
        return _KEY.value == self._cluster

    def read(self, db: Client, keys: Iterable[str]) -> Snapshot:
        """Read entries in one request. Those from before a restore are left out."""
        snapshot = self._read_with_generation(db, keys)
        if not self._matches(snapshot.found.pop(_KEY, None)):
            snapshot.found.clear()
        return snapshot

    def ensure_current(self, db: Client) -> None:
        """Start a generation if the store is new or was restored."""
        if self.is_current:
            return
        old = self._read_with_generation(db, ()).found.get(_KEY)
        if not self._matches(old):
            self._start(db, old)

    def _matches(self, generation: Entry | None) -> bool:
        return generation is not None and generation.raw == self._cluster

    def _read_with_generation(self, db: Client, keys: Iterable[str]) -> Snapshot:
        """This sends a raw request, because `commit` does not return the cluster's ID."""
        view, request = get_view(db), pb.TxnRequest()
        request.compare.add(key=view.namespace.to_server_key(FORMAT_KEY), version=0)
        for key in (_KEY, *keys):
            request.success.add().request_range.key = view.namespace.to_server_key(key)
        response = send(db, IDEMPOTENT_TXN, request)
        if not response.succeeded:
            raise LaterFormat.of(STORED_CACHE)
        pairs = (pair for one in response.responses for pair in one.response_range.kvs)
        found = {entry.key: entry for entry in map(view.to_entry, pairs)}
        self._cluster = b"%x" % response.header.cluster_id
        self.is_current = self._matches(found.get(_KEY))
        return Snapshot(response.header.revision, found)

    def _start(self, db: Client, old: Entry | None) -> None:
        lease = send(db, LEASE_GRANT, pb.LeaseGrantRequest(TTL=UNTIL_RESTORE_TTL)).ID
        result = db.commit(
            *delete_scope(""),
            Put(_KEY, self._cluster, lease=lease),
            Get(_KEY),
            when=[old or _KEY.missing, FORMAT_KEY.missing],
            otherwise=Get(_KEY),
            retry=True,
        )
        new = result.found.get(_KEY)
        self.is_current = self._matches(new)
        # Another process may have been first. Leases with this TTL would stay forever.
        for unused in {lease, old.lease if old else 0} - {new.lease if new else 0, 0}:
            with suppress(Error):
                send(db, LEASE_REVOKE, pb.LeaseRevokeRequest(ID=unused))
