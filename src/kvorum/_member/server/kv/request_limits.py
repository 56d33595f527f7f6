"""Kvorum-specific limits on KV requests, and the errors for requests that exceed
them.

The error classes are not in `validate`, because mypyc cannot compile a class with keyword arguments
in its header.
"""

from __future__ import annotations

from typing import Final

from kvorum._common import errors

MAX_TOTAL_TXN_OPS: Final = 10_000
"""Maximum number of operations, including nested ones, of a transaction that is parsed without a
pause. A larger one is parsed in steps, which requires gRPC and the canonical encoding."""


def get_max_txn_steps(max_txn_ops: int) -> int:
    """Return the maximum number of steps that may be parsed without a pause (`request_types`)."""
    return max(MAX_TOTAL_TXN_OPS, 4 * max_txn_ops)


class TxnReadsTooMuchError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message="kvorum: the compares of this transaction, and its puts with ignore_value, read more"
    " than --max-txn-read-bytes",
):
    """Raised when a transaction compares too many keys, or compares or keeps too large values."""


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
