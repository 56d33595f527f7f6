"""Kvorum-specific limits on KV requests, and the errors for requests that exceed
them.

The error classes are not in `validate`, because mypyc cannot compile a class with keyword arguments
in its header.
"""

from __future__ import annotations

from typing import Final

from kvorum.common import errors

MAX_TOTAL_TXN_OPS: Final = 10_000
"""Maximum number of operations in one transaction, including nested transactions. ``--max-txn-ops``
limits only each single list, and all operations are executed without a pause."""
MAX_COMPARED_KEYS: Final = 10_000
"""Maximum number of keys that a transaction may compare if its compares contain ranges. This takes
about 30 ms."""
MIN_RANGE_COST_KEYS: Final = 10
"""A compared range counts as at least this many keys, because it has to be looked up."""
MAX_PROCESSED_BYTES: Final = 32 * 1024 * 1024
"""Maximum size of the values that a transaction may compare with, counted once for every key that a
value is compared with. This is also the maximum size of the values that its puts with
``ignore_value`` may write again. The keys of a lease, and the keys above 510 bytes that a request
deletes, have the same limit. All are in bytes, and none depends on the size of the request."""
MAX_DELETED_KEYS: Final = 100_000
"""Maximum number of keys that one request may delete. They all get the same revision, so no other
write can be applied in between."""

MAX_KEYS_PER_LEASE: Final = MAX_DELETED_KEYS
"""Maximum number of keys that clients may attach to a lease. When it ends, they are all deleted at
once."""


def get_max_txn_steps(max_txn_ops: int) -> int:
    """Return the maximum number of steps that a transaction may consist of (`request_types`)."""
    return max(MAX_TOTAL_TXN_OPS, 4 * max_txn_ops)


class TooManyComparedKeysError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message=f"kvorum: a transaction may compare at most {MAX_COMPARED_KEYS} keys",
):
    """Raised when the ranges that a transaction compares contain too many keys."""


class ComparedValuesTooLargeError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message="kvorum: the values that a transaction compares with ranges may have at most"
    f" {MAX_PROCESSED_BYTES} bytes in total, counted once for each key",
):
    """Raised when a transaction compares the values of many keys with long values."""


class IgnoreValueTooLargeError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message=f"kvorum: a transaction may keep at most {MAX_PROCESSED_BYTES} bytes with ignore_value",
):
    """Raised when the values that a transaction keeps with ``ignore_value`` are too large in
    total."""


class TooManyDeletedKeysError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message=f"kvorum: one request may delete at most {MAX_DELETED_KEYS} keys; delete the range in"
    " parts",
):
    """Raised when the ranges that a request deletes contain too many keys."""


class DeletedKeysTooLargeError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message=f"kvorum: one request may delete at most {MAX_PROCESSED_BYTES} bytes of long keys;"
    " delete the range in parts",
):
    """Raised when the keys that a request deletes are too long in total."""


class TooManyLeaseKeysError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message=f"kvorum: a lease may have at most {MAX_KEYS_PER_LEASE} keys, with"
    f" {MAX_PROCESSED_BYTES} bytes in total; use several leases",
):
    """Raised when a request attaches a key to a lease that is already at its limit."""


class RangeStreamSortUnsupportedError(
    errors.EtcdError,
    code=errors.Code.UNIMPLEMENTED,
    message="RangeStream does not support custom sort orders",
):
    """Raised when the client requests a sort order, which is impossible because a stream sends its
    first chunk before it has read the rest."""


class RangeStreamFiltersUnsupportedError(
    errors.EtcdError,
    code=errors.Code.UNIMPLEMENTED,
    message="RangeStream does not support revision filters",
):
    """Raised when the client requests a filter by revision. A filter could leave a chunk empty, and
    the client could not tell whether more chunks follow."""
