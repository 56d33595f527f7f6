"""Decodes puts, deletes and transactions into `KvRequest` objects.

There is one parser, which accepts only the canonical encoding. Nearly all clients send that. Any
other request is decoded by the protobuf library first, and converted with `from_message`.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from typing import Any, Final

from kvorum._common import errors
from kvorum._member.server.kv.request_types import (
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
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.canonical_reader import CanonicalReader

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
`kvorum._wire.pb.lenient_decoder` decides whether etcd could read them."""

ITEMS_PER_STEP: Final = 1000
"""How many steps and compares of a large transaction are parsed or validated without a pause."""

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
    steps: list[Step] = []
    if kind == "txn":
        _TxnParser(reader, steps, max_steps, max_steps, max_depth).read(NO_LIMIT)
    else:
        steps.append(PutOp(reader) if kind == "put" else DeleteOp(reader))
    return KvRequest(data, steps) if reader.is_complete() else None


def parse_large_txn(data: bytes, max_ops: int) -> Generator[int, None, KvRequest]:
    """Parse a transaction of any size in steps. Each yields how many steps and compares it added.

    Raises:
        errors.TooManyOps: one of its lists is longer than ``max_ops``, or `parse_canonical` would
            return None. The protobuf library could only parse it all at once.
    """
    reader = CanonicalReader(data)
    steps: list[Step] = []
    parser = _TxnParser(reader, steps, NO_LIMIT, max_ops, MAX_UNCHECKED_DEPTH)
    is_done = False
    while not is_done:
        before = len(steps) + parser.compare_count
        is_done = parser.read(before + ITEMS_PER_STEP)
        yield len(steps) + parser.compare_count - before
    if not reader.is_complete():
        raise errors.TooManyOps
    return KvRequest(data, steps)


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


class _TxnParser:
    """Adds the steps of a transaction to ``steps``. ``max_steps`` limits their number, and that of
    the compares. ``max_ops`` limits each single list."""

    def __init__(
        self,
        reader: CanonicalReader,
        steps: list[Step],
        max_steps: int,
        max_ops: int,
        max_depth: int,
    ) -> None:
        self._reader = reader
        self._steps = steps
        self._max_steps = max_steps
        self._max_ops = max_ops
        self._max_depth = max_depth
        self._txn = _OpenTxn(reader, None, max_ops)
        self.compare_count = len(self._txn.if_step.compares)
        steps.append(self._txn.if_step)

    def read(self, until: int) -> bool:
        """Read until there are this many steps and compares. Return whether the end was reached."""
        reader, steps, txn = self._reader, self._steps, self._txn
        while len(steps) + self.compare_count < until:
            if reader.enter_message(txn.branch):
                txn.branch_ops += 1
                txn.if_step.longest_branch = max(txn.if_step.longest_branch, txn.branch_ops)
                if txn.branch_ops > self._max_ops:
                    raise errors.TooManyOps
                field = _enter_request(reader)
                if field == _REQUEST_TXN:
                    txn = _OpenTxn(reader, txn, self._max_ops)
                    self.compare_count += len(txn.if_step.compares)
                    steps.append(txn.if_step)
                    if txn.depth > self._max_depth:
                        reader.reject()
                else:
                    steps.append(_read_op(reader, field))
                    reader.leave_message(txn.end)
                if len(steps) > self._max_steps or self.compare_count > self._max_steps:
                    raise errors.TooManyOps
            elif txn.branch == _SUCCESS:
                txn.branch, txn.branch_ops = _FAILURE, 0
                txn.if_step.else_index = len(steps)
                steps.append(txn.else_step)
            else:
                txn.else_step.end_index = len(steps)
                steps.append(_TXN_END)
                if txn.parent is None:
                    return True
                txn = txn.parent
                reader.leave_message(txn.end)
        self._txn = txn
        return False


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
