"""Writes many keys in order, with few transactions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import Error, InvalidRequest
from kvorum.client.operations.batches import MAX_TXN_OPS, Batches, is_oversized
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.shared_leases import resolve_lease_id
from kvorum.client.plan import OverlappedWork, Plan
from kvorum.client.results import StrOrBytes
from kvorum.client.rpc_methods import STATUS, TXN

if TYPE_CHECKING:
    from kvorum.client.lease import Lease

_MAX_NESTED_TXNS: Final = 16
"""More would save few syncs, and make other clients wait longer. The limit on operations applies to
the sum of a transaction's own and those of one that is nested in it."""
_MAX_NESTED_OPS: Final = MAX_TXN_OPS - _MAX_NESTED_TXNS - 1
"""One operation is left for a put at the top level."""
_FIRST_NESTING_VERSION: Final = (3, 7)
_PUT_OVERHEAD_BYTES: Final = 32
"""The maximum size of a write in a request, without its key and value."""
_NON_PAIR_TYPES: Final = (str, dict, set)
"""Types that Python would also unpack into a key and a value if they contain two items."""


class _Batch(NamedTuple):
    pairs: list[tuple[bytes, bytes]]
    request: pb.TxnRequest


class BatchPutWriter:
    """Sends each batch after the one before has succeeded, so a failure leaves no gap."""

    def __init__(
        self,
        view: SessionWithOptions,
        pairs: Mapping[str, Any] | Iterable[tuple[StrOrBytes, Any]],
        lease: Lease | int | None,
    ) -> None:
        self._view = view
        self._batches = Batches(
            map(
                partial(_encode_pair, view), pairs.items() if isinstance(pairs, Mapping) else pairs
            ),
            size_of=lambda pair: len(pair[0]) + len(pair[1]) + _PUT_OVERHEAD_BYTES,
            key_of=itemgetter(0),
        )
        self._can_read_ahead = isinstance(pairs, dict | list | tuple)
        """A generator may take any time, which would count against the request in flight."""
        self._lease = lease

    def write_all(self) -> Plan[int]:
        """Return how many pairs were written."""
        written, batch = 0, self._build_batch()
        while batch.pairs:
            resolve_lease_id(self._lease)  # it may have been lost since the batch was built
            following = OverlappedWork(self._build_batch)
            overlaps = self._can_read_ahead and written  # most calls have a single batch
            try:
                yield from self._view.call(TXN, batch.request, following if overlaps else None)
            except InvalidRequest as error:
                if overlaps and is_oversized(error):
                    self._batches.put_back(following.get_result().pairs)
                self._batches.shrink(batch.pairs, error)
                batch = self._build_batch()
            else:
                if not written and len(batch.pairs) == MAX_TXN_OPS:
                    yield from self._enable_nesting()
                written += len(batch.pairs)
                batch = following.get_result()
        return written

    def _enable_nesting(self) -> Plan[None]:
        """Older versions of etcd check no permissions in nested transactions. Every member applies
        them, so the oldest one counts. The storage version follows that member's version."""
        with suppress(Error, ValueError):  # the status may be reserved for administrators
            status = yield from self._view.call(STATUS, pb.StatusRequest())
            if tuple(map(int, status.storageVersion.split(".")[:2])) >= _FIRST_NESTING_VERSION:
                self._batches.max_items = 1 + _MAX_NESTED_TXNS * _MAX_NESTED_OPS

    def _build_batch(self) -> _Batch:
        pairs, request = self._batches.take(), pb.TxnRequest()
        items = iter(pairs)
        if len(pairs) > MAX_TXN_OPS:
            # Without a put at the top level, etcd 3.7.0 would ignore the NOSPACE alarm.
            self._add_puts(request, islice(items, 1))
            for _ in range(1, len(pairs), _MAX_NESTED_OPS):
                self._add_puts(request.success.add().request_txn, islice(items, _MAX_NESTED_OPS))
        elif pairs:
            self._add_puts(request, items)
        return _Batch(pairs, request)

    def _add_puts(self, txn: pb.TxnRequest, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        add_op, lease = txn.success.add, resolve_lease_id(self._lease)
        for key, value in pairs:
            put = add_op().request_put
            put.key, put.value, put.lease = key, value, lease


def _encode_pair(view: SessionWithOptions, pair: Any) -> tuple[bytes, bytes]:
    items: Any = () if isinstance(pair, _NON_PAIR_TYPES) else pair
    try:
        key, value = items
    except (TypeError, ValueError):
        raise TypeError(f"expected a (key, value) pair, not {pair!r}") from None
    return view.encode_writable_key(key), view.encode_value(value)
