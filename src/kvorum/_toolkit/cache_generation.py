"""Keeps a restore from bringing back entries of the cache that were invalidated after the backup.

Entries only count while the key ``generation`` holds the ID of the cluster, so each read includes
that key. Every restore creates a cluster with a new ID, except for ``snapshot restore`` with the
old token and URLs, which revokes the key's lease instead. The next writer then deletes all entries.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from kvorum._common.reserved_names import UNTIL_RESTORE_TTL
from kvorum._toolkit.layouts.cache import ENTRIES, GENERATION, STORED_CACHE, delete_dependents
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Client, Condition, Delete, Entry, LeaseLost, Put
from kvorum.client.format_marker import FORMAT_KEY, LaterFormat
from kvorum.client.internal import get_view, read_shared
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.shared_leases import derive_lease_id, grant_unless_exists
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import IDEMPOTENT_TXN, LEASE_REVOKE, RETRYABLE_TXN

_MARKERS: Final = GENERATION.encode(), FORMAT_KEY.encode()


def read_without_request(db: Client, keys: Iterable[str]) -> list[tuple[bytes, int]] | None:
    """Return the value and the version of each key from shared memory, where 0 means that it does
    not exist. Return None if `Generation.read` has to decide."""
    view = get_view(db)
    if not view.session.may_share:
        return None
    prefix = view.namespace.prefix
    server_keys = [prefix + key.encode() for key in keys]
    server_keys += prefix + _MARKERS[0], prefix + _MARKERS[1]
    if (shared := read_shared(db, server_keys)) is None:
        return None
    cluster_id, _, (*records, generation, later_format) = shared
    if later_format.version:
        return None
    if generation.value != b"%x" % cluster_id:
        return [(b"", 0)] * len(records)
    return [(record.value, record.version) for record in records]


class Generation:
    """What this process knows about the generation. Its threads share this."""

    def __init__(self) -> None:
        self._cluster = b""
        self._latest: Entry | None = None

    @property
    def is_current(self) -> bool:
        """Whether the entries counted at the latest read."""
        return self.matches(self._latest)

    @property
    def condition(self) -> Condition:
        """That the entries still count."""
        return GENERATION.value == self._cluster

    def matches(self, generation: Entry | None) -> bool:
        return generation is not None and generation.raw == self._cluster

    def read(self, view: SessionWithOptions, keys: Iterable[str]) -> Plan[dict[str, Entry]]:
        """Read entries in one request. Those from before a restore are left out. This sends a raw
        request, because `commit` does not return the cluster's ID."""
        request = pb.TxnRequest()
        request.compare.add(key=view.namespace.to_server_key(FORMAT_KEY), version=0)
        # The marker is also read, so that a local store publishes its absence.
        for key in (GENERATION, FORMAT_KEY, *keys):
            request.success.add().request_range.key = view.namespace.to_server_key(key)
        response = yield from view.call(IDEMPOTENT_TXN, request)
        if not response.succeeded:
            raise LaterFormat.of(STORED_CACHE)
        pairs = (pair for one in response.responses for pair in one.response_range.kvs)
        found = {entry.key: entry for entry in map(view.to_entry, pairs)}
        self._cluster = b"%x" % response.header.cluster_id
        self._latest = generation = found.pop(GENERATION, None)
        return found if self.matches(generation) else {}

    def ensure_current(self, view: SessionWithOptions) -> Plan[None]:
        """Start a generation if the store is new or was restored. A request for that can arrive
        late, because it only acts while no entry counts."""
        if not self.is_current:
            yield from self.read(view, ())
        if not self.matches(old := self._latest):
            yield from self._start(view, old)
            yield from self.read(view, ())

    def _start(self, view: SessionWithOptions, old: Entry | None) -> Plan[None]:
        # All processes use the same lease, because an unused one with this TTL would stay forever.
        lease = derive_lease_id(view.namespace.to_server_key(GENERATION))
        if old is not None and old.lease not in (0, lease):
            with suppress(LeaseLost):
                yield from view.call(LEASE_REVOKE, pb.LeaseRevokeRequest(ID=old.lease))
        yield from grant_unless_exists(view.call, lease, UNTIL_RESTORE_TTL)
        start, end = ENTRIES, ENTRIES.replace("/", "0")
        deletes = Delete(start=start, end=end), *delete_dependents(start, end)
        ops = *deletes, Put(GENERATION, self._cluster, lease=lease)
        when = GENERATION.mod_revision < (old.mod_revision if old else 0) + 1, FORMAT_KEY.missing
        with suppress(LeaseLost):  # the writer's condition fails, and it tries again
            yield from transactions.commit(view, ops, when, (), method=RETRYABLE_TXN)
