"""Decodes puts, deletes and transactions into `KvRequest` objects.

There is one parser, which accepts only the canonical encoding. Nearly all clients send that. Any
other request is decoded by the protobuf library first, and converted with `from_message`.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from kvorum.common import errors
from kvorum.member.server.kv.request_types import (
    Compare,
    DeleteOp,
    EmptyOp,
    KvRequest,
    PutOp,
    RangeOp,
    Step,
    TxnElse,
    TxnEnd,
    TxnIf,
)
from kvorum.pb import etcdserverpb as pb
from kvorum.pb.canonical_reader import CanonicalReader

KINDS_BY_MESSAGE_TYPE: Final[dict[type, str]] = {
    pb.PutRequest: "put",
    pb.DeleteRangeRequest: "delete_range",
    pb.TxnRequest: "txn",
}
"""The messages that become a `KvRequest`, with the names of their fields in InternalRaftRequest."""

NO_LIMIT: Final = sys.maxsize >> 2
"""More than any request can have, but small enough to be a machine word in compiled code."""
MAX_UNCHECKED_DEPTH: Final = 30
"""Every protobuf parser accepts this many levels of transactions. For deeper ones,
`kvorum.pb.lenient_decoder` decides whether etcd could read them."""

# The field numbers of TxnRequest and RequestOp.
_COMPARE: Final = 1
_SUCCESS: Final = 2
_FAILURE: Final = 3
_REQUEST_RANGE: Final = 1
_REQUEST_PUT: Final = 2
_REQUEST_DELETE_RANGE: Final = 3
_REQUEST_TXN: Final = 4

_TXN_END: Final = TxnEnd()


def parse_canonical(
    kind: str, data: bytes, max_steps: int = NO_LIMIT, max_depth: int = MAX_UNCHECKED_DEPTH
) -> KvRequest | None:
    """Parse a request of one of the `KINDS_BY_MESSAGE_TYPE`. Return None if it is malformed, is not
    in canonical form, or has more than ``max_depth`` levels of transactions.

    Raises:
        errors.TooManyOps: a transaction has more than ``max_steps`` steps or compares. Log entries
            are parsed without a limit, because the member that proposed them has checked it.
    """
    reader = CanonicalReader(data)
    steps: list[Step]
    if kind == "txn":
        steps = _read_txn(reader, max_steps, max_depth)
    elif kind == "put":
        steps = [PutOp(reader)]
    else:
        steps = [DeleteOp(reader)]
    return KvRequest(data, steps) if reader.is_complete() else None


def from_message(message: Any, max_steps: int = NO_LIMIT) -> KvRequest:
    """Convert a PutRequest, DeleteRangeRequest or TxnRequest, after removing its unknown fields.
    Raises errors.TooManyOps like `parse_canonical`."""
    kind = KINDS_BY_MESSAGE_TYPE[type(message)]
    message.DiscardUnknownFields()
    request = parse_canonical(kind, message.SerializeToString(), max_steps, NO_LIMIT)
    if request is None:
        _discard_deep_unknown_fields(message)
        request = parse_canonical(kind, message.SerializeToString(), max_steps, NO_LIMIT)
    assert request is not None, "the protobuf library wrote a message that is not canonical"
    return request


def _discard_deep_unknown_fields(txn: pb.TxnRequest) -> None:
    """Remove what ``DiscardUnknownFields`` has missed, because it descends only 64 levels."""
    pending = [txn]
    while pending:
        txn = pending.pop()
        txn.DiscardUnknownFields()
        for op in (*txn.success, *txn.failure):
            if op.HasField("request_txn"):
                pending.append(op.request_txn)


class _OpenTxn:
    """A transaction whose branches are being read."""

    def __init__(self, reader: CanonicalReader, parent: _OpenTxn | None, max_compares: int) -> None:
        self.parent = parent
        self.depth: int = 1 if parent is None else parent.depth + 1
        self.end = end = reader.end
        compares = []
        while reader.enter_message(_COMPARE):
            compares.append(Compare(reader))
            reader.leave_message(end)
            if len(compares) > max_compares:
                raise errors.TooManyOps
        self.if_step = TxnIf(compares)
        self.else_step = TxnElse()
        self.branch = _SUCCESS
        self.branch_ops = 0


def _read_txn(reader: CanonicalReader, max_steps: int, max_depth: int) -> list[Step]:
    txn = _OpenTxn(reader, None, max_steps)
    steps: list[Step] = [txn.if_step]
    compares_left = max_steps - len(txn.if_step.compares)
    while True:
        if reader.enter_message(txn.branch):
            txn.branch_ops += 1
            txn.if_step.longest_branch = max(txn.if_step.longest_branch, txn.branch_ops)
            field = _enter_request(reader)
            if field == _REQUEST_TXN:
                txn = _OpenTxn(reader, txn, compares_left)
                compares_left -= len(txn.if_step.compares)
                steps.append(txn.if_step)
                if txn.depth > max_depth:
                    reader.reject()
            else:
                steps.append(_read_op(reader, field))
                reader.leave_message(txn.end)
            if len(steps) > max_steps:
                raise errors.TooManyOps
        elif txn.branch == _SUCCESS:
            txn.branch, txn.branch_ops = _FAILURE, 0
            txn.if_step.else_index = len(steps)
            steps.append(txn.else_step)
        else:
            txn.else_step.end_index = len(steps)
            steps.append(_TXN_END)
            if txn.parent is None:
                return steps
            txn = txn.parent
            reader.leave_message(txn.end)


def _enter_request(reader: CanonicalReader) -> int:
    """Enter the request that fills a RequestOp. Return its field number, or 0 if there is none."""
    field, end = reader.peek_field(), reader.end
    if not (_REQUEST_RANGE <= field <= _REQUEST_TXN and reader.enter_message(field)):
        return 0
    if reader.end != end:
        reader.reject()
    return field


def _read_op(reader: CanonicalReader, field: int) -> Step:
    if field == _REQUEST_PUT:
        return PutOp(reader)
    if field == _REQUEST_RANGE:
        return RangeOp(reader)
    return DeleteOp(reader) if field == _REQUEST_DELETE_RANGE else EmptyOp()
