"""Known differences between etcd 3.7, which Kvorum follows, and the etcd 3.5 reference server.

Each entry relaxes the comparison only in the stated way. Most entries convert the 3.5 response
to the exact bytes that 3.7 must return.

Hash revision: HashKV responses have had a hash_revision field since 3.6.

Hash at compaction: HashKV at the compact revision fails with "compacted" before 3.5.10. Since
3.5.5, the server caches the hashes of recent compactions and returns them for those revisions,
together with the previous compact revision.

Hash of an empty store: if no key exists at a revision, etcd cannot tell which compacted history
to skip, so HashKV includes whatever has not been deleted yet. The result depends on timing.

Sort option: 3.5 ignores an unknown sort order and crashes on an unknown sort target. Both have been
validated since 3.6.

Txn error order: 3.5 checks all puts before all ranges, and a put's key before its lease. 3.7 checks
the operations in order, and the lease first. This only affects which of several errors is returned.

Wrong wire type: the protobuf library in 3.5 rejects a known field with the wrong wire type. The
library in 3.7 skips it as an unknown field.

Negative watch start: 3.5 treats a negative start revision as valid and may crash. Later releases
create the watch and cancel it immediately.

Tombstone at the compact revision: before 3.5.16, the compaction deletes such a tombstone. Newer
releases keep it until the next compaction. Only a watch that starts exactly at the compact
revision sees the difference.

Progress request: before 3.5.8, etcd responds immediately, even if events are pending. It now
responds only when every watch on the stream has started and is synced.

Negative lease: unlike 3.7, 3.5 loses leases with negative IDs when it restarts. The runner
therefore revokes them before each restart.

Parse error: only the fixed prefix of the message is compared, because the rest comes from the
protobuf library. Varints of more than 64 bits are never sent, because 3.5 accepts them and 3.7
rejects them.

Many keys compared: transactions whose comparisons cover more than 10,000 keys in total are never
sent. etcd executes them, blocking all other requests, while Kvorum rejects them. A transaction with
the maximum number of comparisons therefore compares only single keys.

Neither release uses a stable sort, so ties can come in any order. See ``response_comparison.py``.

Two requests are never sent because they crash both releases. One is a transaction that deletes a
key with an open-ended or inverted range and also puts that key with ignore_value or ignore_lease.
The other is an alarm request with an unknown action.
"""

from __future__ import annotations

from typing import Any

from kvorum.pb import etcdserverpb as pb
from tests.harness.grpc_client import RpcResult

INVALID_SORT_ERROR = RpcResult(b"", "INVALID_ARGUMENT", "etcdserver: invalid sort option")
COMPACTED_ERROR = RpcResult(
    b"", "OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted"
)
EMPTY_KEY_ERROR = RpcResult(b"", "INVALID_ARGUMENT", "etcdserver: key is not provided")
# The prefixes of the parse error messages for unary and streaming methods, respectively. Since 3.6,
# a colon follows the second prefix.
PARSE_ERROR_PREFIXES = (
    "grpc: error unmarshalling request: ",
    "grpc: failed to unmarshal the received message",
)

# Errors that a transaction's operations can return when they are applied.
_TXN_APPLY_ERRORS = {
    "etcdserver: key not found",
    "etcdserver: requested lease not found",
    "etcdserver: mvcc: required revision has been compacted",
    "etcdserver: mvcc: required revision is a future revision",
}


def add_hash_revision(request: Any, response: Any) -> None:
    """Convert a 3.5 HashKV response to the 3.7 equivalent. See "Hash revision" above."""
    response.hash_revision = request.revision or response.header.revision


def has_invalid_sort_order(request: Any) -> bool:
    """Return whether 3.7 rejects the request's sort order. See "Sort option" above."""
    return request.sort_order not in pb.RangeRequest.SortOrder.values()


def is_txn_error_order_difference(request: Any, old: RpcResult, new: RpcResult) -> bool:
    """Return whether both servers rejected a transaction that can fail in more than one way.

    See "Txn error order" above.
    """
    both_apply_errors = {old.details, new.details} <= _TXN_APPLY_ERRORS
    return (
        both_apply_errors and not old.ok and not new.ok and _count_fallible_operations(request) > 1
    )


def _count_fallible_operations(txn: Any) -> int:
    count = 0
    for op in [*txn.success, *txn.failure]:
        match op.WhichOneof("request"):
            case "request_txn":
                count += _count_fallible_operations(op.request_txn)
            case "request_range":
                count += op.request_range.revision != 0
            case "request_put":
                put = op.request_put
                count += (put.lease != 0) + (put.ignore_value or put.ignore_lease)
    return count


class CompactionHashTracker:
    """Tracks the hashes that 3.7 may return for revisions up to the compact revision.

    etcd 3.7 caches the hashes of its recent compactions until it restarts. A hash is cached when
    its compaction finishes, and clients cannot tell when that happens. See "Hash at compaction"
    above.

    The cached hash must equal the hash that HashKV returned before the compaction, unless the store
    was empty at that revision. In that case, HashKV includes old history that the cached hash
    omits.
    """

    def __init__(self) -> None:
        self._empty_revisions: set[int] = set()
        self._hashes: dict[int, tuple[int, int]] = {}

    def record_hash(self, request: Any, response: Any) -> None:
        """Record the hash of a revision that has not been compacted yet.

        If the hash depends on timing, clear it in ``response`` instead. See "Hash of an empty
        store" above.
        """
        revision = request.revision or response.header.revision
        if revision == response.compact_revision and revision in self._empty_revisions:
            response.hash = 0
        elif revision > response.compact_revision:
            self._hashes[revision] = (response.hash, response.compact_revision)

    def record_key_count(self, request: Any, response: Any) -> None:
        """Record the revision if a count of all keys shows that the store was empty."""
        if request.count_only and request.key == request.range_end == b"\0" and not response.count:
            self._empty_revisions.add(request.revision)

    def is_valid_reply(self, request: Any, reply: RpcResult) -> bool:
        """Return whether ``reply`` is valid for a revision at or below the compact revision."""
        if not reply.ok:
            return reply == COMPACTED_ERROR
        response = pb.HashKVResponse.FromString(reply.body)
        if response.hash_revision != request.revision:
            return False
        if response.compact_revision == request.revision:
            # The server computed this hash on demand. 3.5 returns no hash for this revision, so
            # there is nothing to compare it with.
            return True
        recorded = self._hashes.get(request.revision)
        return (
            recorded is None
            or request.revision in self._empty_revisions
            or recorded == (response.hash, response.compact_revision)
        )
