"""Represents transactions as flat lists of steps.

A transaction may contain others, nested to any depth. Only `flatten_txn` walks through them. It
returns a flat list, and everything that processes transactions (validation, costs, choosing a
branch, applying it) is a loop over this list. ``if a: put b, else: (if c: get d)`` becomes:

    0  TXN     the compares of the outer transaction; if they fail, continue after step 2
    1  PUT     b
    2  ELSE    the first branch was taken, and ends here: continue at step 7
    3  TXN     the compares of the inner transaction; if they fail, continue after step 5
    4  RANGE   d
    5  ELSE    continue at step 6
    6  END     of the inner transaction
    7  END     of the outer transaction

No function here is recursive, so a client cannot exhaust Python's stack with a deeply nested
transaction.

Repeated protobuf fields are copied (``[:]``) before iterating over them. The protobuf library ends
such a loop by raising an exception with a message, which takes longer than the copy.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, Final

from kvorum.common import errors
from kvorum.pb import etcdserverpb as pb

RANGE: Final = 1
PUT: Final = 2
DELETE: Final = 3
TXN: Final = 4
ELSE: Final = 5
END: Final = 6
EMPTY_OP: Final = 7
"""An empty operation, which occurs only in malformed transactions."""

_KINDS_BY_FIELD: Final = {
    "request_range": RANGE,
    "request_put": PUT,
    "request_delete_range": DELETE,
}

TxnStep = tuple[int, Any, int]
"""``(kind, request, end)``. For RANGE, PUT and DELETE, the request is that operation's; for TXN,
ELSE and END, it is the transaction itself. For TXN and ELSE, ``end`` is the index of the step that
ends the branch; otherwise it is 0."""
TxnSteps = list[TxnStep]


def flatten_txn(txn: pb.TxnRequest, max_steps: int = sys.maxsize) -> TxnSteps:
    """Return the steps of a transaction in order: both branches, with everything nested in them.

    Raises:
        errors.TooManyOps: there would be more than ``max_steps`` steps. Entries in the log are read
            without a limit, because the member that proposed them has already checked it.
    """
    # The third element is filled in when the branch ends.
    steps: TxnSteps = [(TXN, txn, 0)]
    # The transactions around the current one, each with its remaining operations, the index of its
    # TXN or ELSE step, and whether that is the ELSE.
    stack: list[tuple[Any, int, pb.TxnRequest, bool]] = []
    ops: Any = _iter_branch_ops(txn.success, max_steps - len(steps))
    branch_start, in_else = 0, False
    while True:
        for op in ops:
            name = op.WhichOneof("request")
            if name == "request_txn":
                stack.append((ops, branch_start, txn, in_else))
                txn, branch_start, in_else = op.request_txn, len(steps), False
                steps.append((TXN, txn, 0))
                ops = _iter_branch_ops(txn.success, max_steps - len(steps))
                # The inner transaction comes first. `ops` is an iterator, so the outer one
                # continues after it.
                break
            steps.append(
                (EMPTY_OP, op, 0) if name is None else (_KINDS_BY_FIELD[name], getattr(op, name), 0)
            )
            if len(steps) > max_steps:
                raise errors.TooManyOps
        else:
            if not in_else:
                # The first branch is complete. If the compares fail, the transaction continues
                # after the ELSE, which is added now.
                steps[branch_start] = (TXN, txn, len(steps))
                branch_start, in_else = len(steps), True
                steps.append((ELSE, txn, 0))
                ops = _iter_branch_ops(txn.failure, max_steps - len(steps))
            else:
                steps[branch_start] = (ELSE, txn, len(steps))
                steps.append((END, txn, 0))
                if not stack:
                    return steps
                ops, branch_start, txn, in_else = stack.pop()


def _iter_branch_ops(operations: Any, max_ops: int) -> Iterator[Any]:
    """Return an iterator over the operations of a branch, which may have at most ``max_ops`` of
    them. The number is checked before they are copied: a two-megabyte request can contain a million
    empty operations, and copying them takes seconds."""
    if len(operations) > max_ops:
        raise errors.TooManyOps
    return iter(operations[:])


def is_read_only(steps: TxnSteps) -> bool:
    """Whether a transaction can only read. One that contains another transaction counts as a write,
    even if it only reads, because etcd sends it through the log."""
    return all(kind in (RANGE, ELSE) for kind, _, _ in steps[1:-1])


def is_serializable(steps: TxnSteps) -> bool:
    """Whether all ranges of a read-only transaction are serializable, so that it needs no
    ReadIndex."""
    return all(request.serializable for kind, request, _ in steps if kind == RANGE)
