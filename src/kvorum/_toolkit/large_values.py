"""Values of up to 32 MiB, on servers that accept only 1.5 MiB per request.

A small value is stored as it is. For a large one, its key holds a *head*, which names its parts:

- ``parts/KEY#UPLOAD/NUMBER``: a part. Each upload has its own random name, and its parts never
  change, so a reader cannot see a mix of two values.
- ``uploads/UPLOAD.SIZE``: an upload in progress, so that others leave space for it.

`stage` uploads the parts under a short lease, so a writer that is killed, or does not commit,
leaves nothing behind. The writer's own transaction then takes them off that lease::

    while True:
        staged = stage(db, key, value, level=Level.RESERVE)
        once = Once(fence, *staged.ops, when=staged.conditions, otherwise=staged.probes)
        if not staged.is_lost(run(db, once.commit)):
            break

That writes the parts a second time, so until the history is compacted, a large value takes twice
its size. This module is not public.
"""

from __future__ import annotations

from contextlib import suppress
from secrets import token_hex
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum._common.stored_formats import LARGE_VALUES
from kvorum._toolkit.space import (
    OVERHEAD_BYTES,
    Level,
    count_write,
    make_full_error,
    plan_has_room,
    plan_settled_room,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import CommitResult, Condition, Delete, Entry, Get, Key, Put, TxnOp
from kvorum.client.errors import (
    Compacted,
    InvalidRequest,
    LeaseLost,
    OutcomeUnknown,
    Unavailable,
    convert_error,
)
from kvorum.client.format_marker import LaterFormat
from kvorum.client.internal import get_view, run_plan, run_plan_async
from kvorum.client.operations import kv, transactions
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, RANGE, RETRYABLE_TXN
from kvorum.client.txn_ops import Scan, Touch

if TYPE_CHECKING:
    from kvorum.client import AsyncClient, Client
    from kvorum.client.operations.kv import SessionWithOptions

MAX_VALUE_BYTES: Final = (32 << 20) + (64 << 10)
"""32 MiB, and space for what a framework wraps around them."""
MAX_SMALL_BYTES: Final = 1_500_000
"""Leaves 70 KB of a request for the rest of its transaction."""
_PART_BYTES: Final = 1 << 20
"""Each part takes one of the 128 operations, and of the 128 conditions, of a transaction."""
_UPLOAD_TTL: Final = 15
"""In seconds. At least two thirds of it are left for the writer's transaction."""
_MARKER: Final = b"\0kvorum-parts\0"
"""Starts each head. A small value that starts like this is stored in parts, too."""
_VERSION: Final = b"%d" % LARGE_VALUES.version


class ValueTooLarge(InvalidRequest):
    """Raised when a value has more than `MAX_VALUE_BYTES`."""


class Head(NamedTuple):
    size: int
    part_count: int
    prefix: str
    """What the keys of its parts start with."""

    @classmethod
    def parse(cls, raw: bytes) -> Head:
        version, _, fields = raw.removeprefix(_MARKER).partition(b" ")
        if version != _VERSION:
            raise LaterFormat.of("a large value")
        size, part_count, prefix = fields.split(b" ", 2)
        return cls(int(size), int(part_count), Key(prefix))

    def encode(self) -> bytes:
        prefix = self.prefix.encode(errors="surrogateescape")
        return b"%b%b %d %d %b" % (_MARKER, _VERSION, self.size, self.part_count, prefix)

    def list_part_keys(self) -> list[Key]:
        return [Key(f"{self.prefix}{number:02}") for number in range(self.part_count)]


class Staged(NamedTuple):
    """What a transaction needs to store a value. For a small value, only ``put`` and ``cleanup``
    are not empty."""

    put: Put
    """Writes the value or its head."""
    cleanup: tuple[TxnOp, ...]
    """Deletes the parts of the key's previous value. A key that is written once needs none."""
    keep: tuple[TxnOp, ...] = ()
    """Takes the parts off the upload's lease."""
    conditions: tuple[Condition, ...] = ()
    """That the parts still exist. They expire, and another write to the key deletes them."""
    probes: tuple[Get, ...] = ()
    """For the transaction's ``otherwise``, so that `is_lost` can tell why it has failed."""

    @property
    def ops(self) -> tuple[TxnOp, ...]:
        return (self.put, *self.cleanup, *self.keep)

    def is_lost(self, result: CommitResult) -> bool:
        """Whether the transaction has failed, and the value must be staged again."""
        return not result and any(one.key not in result.found for one in self.conditions)


def is_head(raw: bytes) -> bool:
    """Whether a stored value only names its parts."""
    return raw.startswith(_MARKER)


def is_large(value: bytes) -> bool:
    """Whether a value will be stored in parts."""
    return len(value) > MAX_SMALL_BYTES or is_head(value)


def get_size(raw: bytes) -> int:
    """Return the size of the value that a stored value or head represents."""
    return Head.parse(raw).size if is_head(raw) else len(raw)


def check_size(size: int) -> None:
    """Raise ValueTooLarge if a value of this size cannot be stored."""
    if size > MAX_VALUE_BYTES:
        raise ValueTooLarge(f"a value of {size:,} bytes is too large: the limit is 32 MiB")


def get_parts_prefix(prefix: str) -> str:
    """Return the prefix of the parts of all keys that start with ``prefix``."""
    return "parts/" + prefix.replace("%", "%25").replace("#", "%23")


def delete_parts(key: str) -> Delete:
    """Return the operation that must accompany the deletion of a key."""
    return Delete(prefix=f"{get_parts_prefix(key)}#")


def delete_parts_below(prefix: str) -> Delete:
    """Return the operation that must accompany the deletion of all keys with a prefix."""
    return Delete(prefix=get_parts_prefix(prefix))


def keep_parts(raw: bytes, ttl: int | None) -> list[TxnOp]:
    """Return the operations that give the parts of a stored value, if any, a new lifetime. The
    transaction needs a condition that the value has not changed."""
    keys = Head.parse(raw).list_part_keys() if is_head(raw) else []
    return [Touch(key, ttl=ttl) for key in keys]


# Writing


def stage(
    db: Client, key: str, value: bytes, *, ttl: int | None = None, level: Level | None = None
) -> Staged:
    """Upload the parts of a large value, and return what a transaction needs to store it.

    Raises ValueTooLarge, QuotaExceeded if the value, small or large, does not fit below ``level``,
    and the client's errors. After an error, the key is unchanged.
    """
    return run_plan(db, plan_stage(get_view(db), key, value, ttl=ttl, level=level))


def plan_stage(
    view: SessionWithOptions, key: str, value: bytes, *, ttl: int | None, level: Level | None
) -> Plan[Staged]:
    check_size(len(value))
    if not is_large(value):
        yield from _require_room(view, level, len(value) + OVERHEAD_BYTES)
        return Staged(Put(key, value, ttl=ttl), (delete_parts(key),))
    name = token_hex(8)
    head = Head(len(value), -(-len(value) // _PART_BYTES), f"{get_parts_prefix(key)}#{name}/")
    notice = f"uploads/{name}.{len(value)}"
    # Before the first write, so that a writer that waits for space does not use up any.
    yield from _require_room(view, level, 2 * len(value))
    try:
        lease = (yield from view.call(LEASE_GRANT, pb.LeaseGrantRequest(TTL=_UPLOAD_TTL))).ID
        yield from _announce(view, notice, lease, level)
        yield from _upload(view, head, value, lease)
    except (LeaseLost, OutcomeUnknown) as error:
        raise convert_error(error, Unavailable) from None
    if level is not None:
        count_write(view, 2 * len(value))
    return _describe_upload(key, head, notice, ttl)


def _require_room(view: SessionWithOptions, level: Level | None, size: int) -> Plan[None]:
    if level is not None and not (yield from plan_has_room(view, level, size)):
        raise make_full_error(level, size)


def _announce(view: SessionWithOptions, notice: str, lease: int, level: Level | None) -> Plan[None]:
    """Raise QuotaExceeded unless this upload fits together with those that have started before."""
    ops = Put(notice, "", lease=lease), Scan("uploads/")
    uploads = (yield from transactions.commit(view, ops, (), (), method=RETRYABLE_TXN)).found
    if level is None:
        return
    size = 2 * sum(int(key.rpartition(".")[2]) for key in uploads)
    # An upload without a notice has finished by now, so only a later reading is sure to include it.
    if size > (yield from plan_settled_room(view, level, size)):
        yield from view.call(LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease))
        raise make_full_error(level, size)


def _upload(view: SessionWithOptions, head: Head, value: bytes, lease: int) -> Plan[None]:
    renewed_at = -float(_UPLOAD_TTL)
    for number, key in enumerate(head.list_part_keys()):
        part = value[number * _PART_BYTES : (number + 1) * _PART_BYTES]
        # The condition keeps a request that arrives late from putting a part back on the lease.
        ops = (Put(key, part, lease=lease),)
        yield from transactions.commit(view, ops, key.missing, (), method=RETRYABLE_TXN)
        if monotonic() - renewed_at > _UPLOAD_TTL / 3:
            renewed_at = monotonic()
            yield from view.call(KEEP_ALIVE, pb.LeaseKeepAliveRequest(ID=lease))


def _describe_upload(key: str, head: Head, notice: str, ttl: int | None) -> Staged:
    raw, stem, after_parts = head.encode(), get_parts_prefix(key), f"{head.prefix}~"
    return Staged(
        put=Put(key, raw, ttl=ttl),
        # A transaction cannot delete a range and write into it, so these leave the new parts out.
        cleanup=(
            Delete(start=f"{stem}#", end=head.prefix),
            Delete(start=after_parts, end=f"{stem}$"),
        ),
        keep=(*keep_parts(raw, ttl), Delete(notice)),
        conditions=tuple(part.exists for part in head.list_part_keys()),
        probes=(Scan(head.prefix),),
    )


# Reading


def read(db: Client, entry: Entry[Any]) -> bytes | None:
    """Return the whole value of an entry. A small one needs no request.

    Return None if its parts no longer exist, even in the history, because the value has since been
    replaced or deleted, or has expired. Raises the client's errors.
    """
    return run_plan(db, plan_read(get_view(db), entry)) if is_head(entry.raw) else entry.raw


async def read_async(db: AsyncClient, entry: Entry[Any]) -> bytes | None:
    """Like `read`."""
    if not is_head(entry.raw):
        return entry.raw
    return await run_plan_async(db, plan_read(get_view(db), entry))


def plan_read(view: SessionWithOptions, entry: Entry[Any]) -> Plan[bytes | None]:
    parts = []
    # One request for each part, so that a slow network does not run into the client's timeout.
    for key in Head.parse(entry.raw).list_part_keys():
        part = yield from kv.get(view, key, None, None)
        if part is None:
            part = yield from _read_old_part(view, key, entry.mod_revision)
        if part is None:
            return None
        parts.append(part.raw)
    return b"".join(parts)


def _read_old_part(view: SessionWithOptions, key: str, revision: int) -> Plan[Entry[Any] | None]:
    request = pb.RangeRequest(key=view.namespace.to_server_key(key), revision=revision)
    with suppress(Compacted):  # or restored
        for pair in (yield from view.continue_read(RANGE, request)).kvs:
            return view.to_entry(pair)
    return None
