r"""The types of a history: what clients requested, and the responses they received.

A history is a list of `Operation`. Times are in seconds, all by the same clock. An unknown revision
is 0. Ranges work as in etcd: if ``end`` is b"", only the key itself; if it is b"\0", all keys from
it on.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias


class KeyValue(NamedTuple):
    """A key-value pair as etcd returns it. If ``mod`` is 0, only the key and the value are
    known."""

    key: bytes
    value: bytes
    create: int = 0
    mod: int = 0
    version: int = 0
    lease: int = 0


class Event(NamedTuple):
    """A change of one key. For a deletion, ``kv`` has only the key and ``mod``. ``prev`` is the
    pair before the change."""

    kind: Literal["put", "delete"]
    kv: KeyValue
    prev: KeyValue | None = None


@dataclass(frozen=True, slots=True)
class Put:
    """A write of a key. With ``prev``, the response includes the previous pair."""

    key: bytes
    value: bytes
    lease: int = 0
    prev: bool = False


@dataclass(frozen=True, slots=True)
class Get:
    """A read of a key or a range. ``revision`` requests the state at that revision, or the current
    state if it is 0. If ``serializable`` is set, the response can be any earlier state."""

    key: bytes
    end: bytes = b""
    limit: int = 0
    revision: int = 0
    serializable: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    """A deletion of a key or a range. With ``prev``, the response includes the deleted pairs."""

    key: bytes
    end: bytes = b""
    prev: bool = False


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition of a transaction, such as: the ``version`` of ``key`` is ``>`` 3."""

    key: bytes
    target: Literal["version", "create", "mod", "value", "lease"]
    relation: Literal["=", "!=", "<", ">"]
    operand: int | bytes
    end: bytes = b""


@dataclass(frozen=True, slots=True)
class Txn:
    """A transaction. The requests in ``success`` run if all conditions are true, otherwise those in
    ``failure``."""

    compares: tuple[Compare, ...]
    success: tuple[Request, ...] = ()
    failure: tuple[Request, ...] = ()

    def __post_init__(self) -> None:
        if any(
            isinstance(request, Get) and request.revision for request in self.success + self.failure
        ):
            raise ValueError("reads of an old revision inside a transaction are not supported")


@dataclass(frozen=True, slots=True)
class Revoke:
    """The end of a lease, because it was revoked or has expired. Its keys are deleted in one
    revision."""

    lease: int


Request: TypeAlias = Put | Get | Delete | Txn | Revoke


@dataclass(frozen=True, slots=True)
class PutResult:
    """The response to a `Put`."""

    revision: int = 0
    prev: KeyValue | None = None


@dataclass(frozen=True, slots=True)
class GetResult:
    """The response to a `Get`. ``count`` is the number of all keys in the range, regardless of the
    limit."""

    revision: int
    kvs: tuple[KeyValue, ...]
    count: int


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The response to a `Delete`."""

    revision: int
    deleted: int
    prev: tuple[KeyValue, ...] = ()


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The response to a `Txn`."""

    revision: int
    succeeded: bool
    results: tuple[Result, ...] = ()


@dataclass(frozen=True, slots=True)
class RevokeResult:
    """The response to a `Revoke`."""

    revision: int = 0


Result: TypeAlias = PutResult | GetResult | DeleteResult | TxnResult | RevokeResult


@dataclass(frozen=True, slots=True)
class Operation:
    """A call of one client.

    If ``result`` is None, it is unknown whether the call took effect. It may do so at any time
    after ``start``, even after ``end``. Do not include calls that certainly had no effect.
    """

    client: int | str
    request: Request
    start: float
    end: float = math.inf
    result: Result | None = None

    def __post_init__(self) -> None:
        if self.end < self.start:
            raise ValueError(f"the operation ends before it starts: {self}")

    def __str__(self) -> str:
        outcome = "unknown" if self.result is None else _format_compact_repr(self.result)
        interval = f"{self.start:.6f}..{self.end:.6f}"
        return (
            f"[{interval}] client {self.client}: {_format_compact_repr(self.request)} -> {outcome}"
        )


def is_key_in_range(key: bytes, start: bytes, end: bytes) -> bool:
    """Whether ``key`` is in the range from ``start`` to ``end``, as etcd defines ranges."""
    if not end:
        return key == start
    return key >= start and (end == b"\0" or key < end)


def _format_compact_repr(obj: object) -> str:
    """Return a short ``repr`` without the fields that are empty or 0."""
    if isinstance(obj, KeyValue):
        text = f"{_format_bytes(obj.key)}={_format_bytes(obj.value)}"
        return f"{text}@{obj.mod}" if obj.mod else text
    if isinstance(obj, bytes):
        return _format_bytes(obj)
    if isinstance(obj, tuple):
        return "[" + ", ".join(map(_format_compact_repr, obj)) + "]"
    fields: Sequence[str] = getattr(type(obj), "__slots__", ())
    if not fields:
        return repr(obj)
    items = [(name, getattr(obj, name)) for name in fields]
    arguments = ", ".join(
        f"{name}={_format_compact_repr(value)}" for name, value in items if value or value == b""
    )
    return f"{type(obj).__name__}({arguments})"


def _format_bytes(data: bytes) -> str:
    return repr(data)[1:]
