"""The conditions and operations that make up a transaction."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar, Self, TypeAlias

from etcd3.leases import Lease
from etcd3.utils import lease_to_id, to_bytes
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.results import StrOrBytes


class BaseCompare:
    """A property of a key, or of all keys up to ``range_end``. Compare it with ``==``, ``!=``,
    ``<`` or ``>`` to get a condition."""

    _target: ClassVar[str]
    _field: ClassVar[str]
    """The field of etcd's ``Compare`` message that holds the operand."""

    def __init__(self, key: StrOrBytes, range_end: StrOrBytes | None = None) -> None:
        self.key = key
        self.range_end = range_end
        self.op: int | None = None
        self.value: Any = None

    def _set_comparison(self, op: int, value: object) -> Self:
        self.op, self.value = op, value
        return self

    def __eq__(self, other: object) -> Self:  # type: ignore[override]
        return self._set_comparison(pb.Compare.EQUAL, other)

    def __ne__(self, other: object) -> Self:  # type: ignore[override]
        return self._set_comparison(pb.Compare.NOT_EQUAL, other)

    def __lt__(self, other: object) -> Self:
        return self._set_comparison(pb.Compare.LESS, other)

    def __gt__(self, other: object) -> Self:
        return self._set_comparison(pb.Compare.GREATER, other)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.key!r}, op={self.op}, value={self.value!r}>"

    def build_message(self) -> pb.Compare:
        """Return the condition as a protobuf ``Compare`` message. Raises ValueError if no
        comparison operator has been applied yet."""
        if self.op is None:
            raise ValueError(f"the condition on {self.key!r} needs one of ==, !=, < and >")
        operand = to_bytes(self.value) if self._field == "value" else int(self.value)
        fields: dict[str, Any] = {"target": self._target, "result": self.op, self._field: operand}
        return pb.Compare(**_build_key_range_args(self.key, self.range_end), **fields)


class Value(BaseCompare):
    """The key's value. If the key does not exist, every comparison is false."""

    _target, _field = "VALUE", "value"


class Version(BaseCompare):
    """How many times the key has been written since it was created, or 0 if it does not exist."""

    _target, _field = "VERSION", "version"


class Create(BaseCompare):
    """The revision at which the key was created, or 0 if the key does not exist."""

    _target, _field = "CREATE", "create_revision"


class Mod(BaseCompare):
    """The revision at which the key was last written, or 0 if the key does not exist."""

    _target, _field = "MOD", "mod_revision"


@dataclass
class Put:
    """Writes a key."""

    key: StrOrBytes
    value: StrOrBytes
    lease: Lease | int | None = None
    prev_kv: bool = False

    def build_request(self) -> pb.PutRequest:
        return pb.PutRequest(
            key=to_bytes(self.key),
            value=to_bytes(self.value),
            lease=lease_to_id(self.lease),
            prev_kv=self.prev_kv,
        )


@dataclass
class Get:
    """Reads a key, or all keys up to ``range_end``."""

    key: StrOrBytes
    range_end: StrOrBytes | None = None

    def build_request(self) -> pb.RangeRequest:
        return pb.RangeRequest(**_build_key_range_args(self.key, self.range_end))


@dataclass
class Delete:
    """Deletes a key, or all keys up to ``range_end``."""

    key: StrOrBytes
    range_end: StrOrBytes | None = None
    prev_kv: bool = False

    def build_request(self) -> pb.DeleteRangeRequest:
        return pb.DeleteRangeRequest(
            **_build_key_range_args(self.key, self.range_end), prev_kv=self.prev_kv
        )


@dataclass
class Txn:
    """A transaction, which can be nested in another transaction."""

    compare: Iterable[BaseCompare]
    success: Iterable[Operation] | None = None
    failure: Iterable[Operation] | None = None

    def build_request(self) -> pb.TxnRequest:
        return pb.TxnRequest(
            compare=[condition.build_message() for condition in self.compare],
            success=[_to_request_op(operation) for operation in self.success or ()],
            failure=[_to_request_op(operation) for operation in self.failure or ()],
        )


Operation: TypeAlias = Put | Get | Delete | Txn


def _build_key_range_args(key: StrOrBytes, range_end: StrOrBytes | None) -> dict[str, Any]:
    return {"key": to_bytes(key), "range_end": to_bytes(range_end or b"")}


def _to_request_op(operation: Operation) -> pb.RequestOp:
    match operation:
        case Put():
            return pb.RequestOp(request_put=operation.build_request())
        case Get():
            return pb.RequestOp(request_range=operation.build_request())
        case Delete():
            return pb.RequestOp(request_delete_range=operation.build_request())
        case Txn():
            return pb.RequestOp(request_txn=operation.build_request())
    raise TypeError(f"an operation must be a put, get, delete or txn, not {operation!r}")
