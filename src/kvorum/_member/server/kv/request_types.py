"""The decoded form of puts, deletes and transactions: a flat list of steps.

A put or delete is a single step. Transactions can be nested, but everything that validates or
executes one is a loop over its steps, so a client cannot exhaust Python's stack.
``if a: put b, else: (if c: get d)`` becomes:

    0  TxnIf     a; if it fails, continue after step 2
    1  PutOp     b
    2  TxnElse   the first branch ends here; continue at step 7
    3  TxnIf     c; if it fails, continue after step 5
    4  RangeOp   d
    5  TxnElse   continue at step 6
    6  TxnEnd    of the inner transaction
    7  TxnEnd    of the outer transaction

These are plain classes because compiled code reads their attributes directly, whereas each access
to a protobuf message creates an object. Attributes have the names of the fields in ``rpc.proto``.
"""

from __future__ import annotations

from kvorum._common.types import LeaseID
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.canonical_reader import CanonicalReader


class Step:
    """An operation, or a boundary of a transaction's branch."""


class PutOp(Step):
    def __init__(self, reader: CanonicalReader) -> None:
        self.key = reader.read_bytes(1)
        self.value = reader.read_bytes(2)
        self.lease: LeaseID = reader.read_int64(3)  # type: ignore[assignment] # saves a call
        self.prev_kv = reader.read_bool(4)
        self.ignore_value = reader.read_bool(5)
        self.ignore_lease = reader.read_bool(6)

    def reads_previous(self) -> bool:
        """Whether the put needs the key's current record."""
        return self.prev_kv or self.ignore_value or self.ignore_lease


class DeleteOp(Step):
    def __init__(self, reader: CanonicalReader) -> None:
        self.key = reader.read_bytes(1)
        self.range_end = reader.read_bytes(2)
        self.prev_kv = reader.read_bool(3)


class RangeOp(Step):
    """A range in a transaction. Most are in a branch that is not taken, so this has only the fields
    that are checked in advance."""

    def __init__(self, reader: CanonicalReader) -> None:
        self._data, self._start, self._end = reader.data, reader.offset, reader.end
        self.key = reader.read_bytes(1)
        self.range_end = reader.read_bytes(2)
        reader.read_int64(3)  # limit
        self.revision = reader.read_int64(4)
        self.sort_order = reader.read_enum(5)
        self.sort_target = reader.read_enum(6)
        self.serializable = reader.read_bool(7)
        self.is_simple_get = not self.range_end and reader.offset == reader.end
        """See `range_requests.is_simple_get`. All other options are in the remaining fields."""
        reader.read_bool(8)  # keys_only
        reader.read_bool(9)  # count_only
        for revision_filter in range(10, 14):
            reader.read_int64(revision_filter)

    def to_message(self) -> pb.RangeRequest:
        return pb.RangeRequest.FromString(self._data[self._start : self._end])


class EmptyOp(Step):
    """An operation without a request, which occurs only in invalid transactions."""


class Compare:
    """A condition. The stored field is compared with ``value`` if the target is VALUE, and with
    ``number`` otherwise."""

    def __init__(self, reader: CanonicalReader) -> None:
        self.result = reader.read_enum(1)
        self.target = target = reader.read_enum(2)
        self.key = reader.read_bytes(3)
        self.number = 0
        self.value = b""
        # Fields 4 to 8 are a oneof, in the order of the targets.
        field = reader.peek_field()
        if field == 7:
            self.value = reader.read_bytes(field, in_oneof=True)
        elif 4 <= field <= 8:
            number = reader.read_int64(field, in_oneof=True)
            # As in etcd, a number that is meant for another target counts as 0.
            self.number = number if field == 4 + target else 0
        self.range_end = reader.read_bytes(64)


class TxnIf(Step):
    """The start of a transaction. ``else_index`` is the position of its `TxnElse`, and
    ``longest_branch`` the number of operations in the longer of its branches."""

    def __init__(self, compares: list[Compare]) -> None:
        self.compares = compares
        self.else_index = 0
        self.longest_branch = 0


class TxnElse(Step):
    """The end of a transaction's first branch. ``end_index`` is the position of its `TxnEnd`."""

    def __init__(self) -> None:
        self.end_index = 0


class TxnEnd(Step):
    """The end of a transaction's second branch."""


class KvRequest:
    """A put, delete or transaction. ``encoded`` is exactly what a protobuf encoder writes for it,
    so it can enter the log as it is."""

    def __init__(self, encoded: bytes, steps: list[Step]) -> None:
        self.encoded = encoded
        self.steps = steps

    def is_simple_put(self) -> bool:
        """Whether this is a put without a lease or options, whose cost depends on nothing that is
        stored."""
        step = self.steps[0]
        return isinstance(step, PutOp) and not step.lease and not step.reads_previous()

    def is_read_only(self) -> bool:
        """Whether this is a transaction that can only read. One that contains another transaction
        counts as a write, because etcd sends it through the log."""
        first = self.steps[0]
        for step in self.steps:
            if isinstance(step, (PutOp, DeleteOp, EmptyOp)):
                return False
            if isinstance(step, TxnIf) and step is not first:
                return False
        return True

    def is_serializable(self) -> bool:
        """Whether all ranges of a read-only transaction are serializable, so that it needs no
        ReadIndex."""
        return all(step.serializable for step in self.steps if isinstance(step, RangeOp))
