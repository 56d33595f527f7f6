"""Combines many writes into few transactions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from kvorum.pb import etcdserverpb as pb

DEFAULT_MAX_TXN_OPS: Final = 128
"""The number of operations that servers accept in a transaction by default."""
MAX_TXN_BYTES: Final = 1 << 20
"""The maximum size of a transaction. By default, servers accept requests of up to 1.5 MiB."""


def batch_into_txns(
    groups: Iterable[list[pb.RequestOp]], max_ops: int
) -> Iterator[list[pb.RequestOp]]:
    """Combine groups of writes into transactions with at most ``max_ops`` operations. A group is
    only split if it is too large for one transaction."""
    ops: list[pb.RequestOp] = []
    keys: set[bytes] = set()
    size = 0
    for group in groups:
        group_keys = {op.request_put.key or op.request_delete_range.key for op in group}
        group_size = sum(op.ByteSize() for op in group)
        # A transaction cannot write a key twice.
        fits = len(ops) + len(group) <= max_ops and size + group_size <= MAX_TXN_BYTES
        if ops and not (fits and keys.isdisjoint(group_keys)):
            yield from _split_ops(ops, max_ops)
            ops, keys, size = [], set(), 0
        ops = ops + group
        keys |= group_keys
        size += group_size
    yield from _split_ops(ops, max_ops)


def _split_ops(ops: list[pb.RequestOp], max_ops: int) -> Iterator[list[pb.RequestOp]]:
    return (ops[start : start + max_ops] for start in range(0, len(ops), max_ops))
