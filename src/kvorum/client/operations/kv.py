"""Reading and writing keys."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum.client.errors import (
    RESTORED_MESSAGE,
    Compacted,
    Error,
    InvalidRequest,
    LeaseLost,
    Restored,
    Unavailable,
)
from kvorum.client.lock_keys import check_has_lease
from kvorum.client.namespace import KeyNamespace, RequestRange, key_to_bytes, key_to_str
from kvorum.client.operations.shared_leases import (
    SharedLeasePool,
    note_reported_loss,
    resolve_lease_id,
)
from kvorum.client.plan import Plan
from kvorum.client.results import Entry, StrOrBytes
from kvorum.client.rpc_methods import PUT, RANGE, RETRYABLE_PUT, TXN, RpcMethod
from kvorum.client.session import SharedConnectionState
from kvorum.client.validation import check_int, check_seconds
from kvorum.pb import etcdserverpb as pb
from kvorum.pb import mvccpb

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum.client.lease import Lease

M = TypeVar("M")

_FIRST_PAGE_KEYS: Final = 64
_MAX_PAGE_KEYS: Final = 10_000
_TARGET_PAGE_BYTES: Final = 1 << 20
"""The target size of a page. It is converted to a number of entries by their size in the previous
page."""
_PAGE_GROWTH_FACTOR: Final = 16
_MAX_BATCH_OPS: Final = 128
"""Writes per transaction, which is etcd's default for --max-txn-ops."""
_OVERSIZED_MESSAGES: Final = ("too many operations", "request is too large", "larger than max")
"""Parts of the servers' messages for a request with more operations or bytes than they allow."""
_MAX_BATCH_BYTES: Final = 1 << 20
"""etcd accepts requests of up to 1.5 MiB."""
_FUTURE_REVISION_MESSAGE: Final = "etcdserver: mvcc: required revision is a future revision"
TTL_AND_LEASE_MESSAGE: Final = "ttl= and lease= cannot be combined: pass only one of them"
_NON_PAIR_TYPES: Final = (str, dict, set)
"""Types that Python would also unpack into a key and a value if they contain two items."""
_PUT_OVERHEAD_BYTES: Final = 32
"""The maximum size of a write in a request, without its key and value."""


class SessionWithOptions:
    """One client's options, such as its namespace and timeout, on top of a shared session."""

    def __init__(self, session: SharedConnectionState) -> None:
        self.session = session
        self.leases = SharedLeasePool(session)
        self.namespace = KeyNamespace(key_to_bytes(session.settings.prefix))
        self.timeout = session.settings.timeout
        self.deadline: float | None = None
        """When the caller stops waiting for a lock or a recipe (see
        `SharedConnectionState.call`)."""
        self.ends_at: float | None = None
        """When all requests of a call must have ended, on the monotonic clock."""
        self.serializable = False
        self.model: Any = bytes
        """The type of the values in the application."""

    def __str__(self) -> str:
        suffix = f", {key_to_str(self.namespace.prefix)!r}" if self.namespace.prefix else ""
        return ", ".join(map(str, self.session.settings.urls)) + suffix

    def replace(self, **settings: Any) -> SessionWithOptions:
        """Return a view with other settings, on the same connections. None keeps the current
        setting."""
        view = object.__new__(SessionWithOptions)  # `copy` takes five times as long
        changes = {name: value for name, value in settings.items() if value is not None}
        view.__dict__ = self.__dict__ | changes
        check_seconds("timeout", view.timeout, positive=True)
        return view

    def share_timeout(self) -> SessionWithOptions:
        """Return a view whose requests must all end within one timeout from now."""
        return self.replace(ends_at=monotonic() + self.get_request_timeout())

    def get_request_timeout(self) -> float:
        """Return the seconds that the next request may take. Raises Unavailable if there are
        none."""
        if self.ends_at is None:
            return self.timeout
        if (remaining := self.ends_at - monotonic()) <= 0:
            raise Unavailable("no response in time", "DEADLINE_EXCEEDED")
        return min(self.timeout, remaining)

    def call(self, method: RpcMethod[M], request: Message) -> Plan[M]:
        timeout = self.get_request_timeout()
        return self.session.call(method, request, timeout, deadline=self.deadline)

    def fetch_revision(self, key: bytes) -> Plan[int]:
        """Return the store's current revision, as confirmed by a majority. The user must be allowed
        to read ``key``."""
        response = yield from self.call(RANGE, pb.RangeRequest(key=key, count_only=True))
        return response.header.revision

    def continue_read(self, request: pb.RangeRequest) -> Plan[pb.RangeResponse]:
        """Like `read_range`, for a revision that an earlier response has named."""
        try:
            return (yield from self.read_range(request))
        except InvalidRequest as error:
            if error.message != _FUTURE_REVISION_MESSAGE:
                raise
            if self.serializable:
                raise Unavailable("this member is behind the previous one", error.code) from None
            raise Restored(RESTORED_MESSAGE, error.code) from None

    def read_range(self, request: pb.RangeRequest) -> Plan[pb.RangeResponse]:
        """Read a range, from any member if the settings allow it. A Compacted error includes the
        compaction revision."""
        request.serializable = self.serializable
        timeout = self.get_request_timeout()
        ends_at = monotonic() + timeout
        try:
            return (
                yield from self.session.call(
                    RANGE, request, timeout, leaderless=self.serializable, deadline=self.deadline
                )
            )
        except Compacted as error:
            if (remaining := ends_at - monotonic()) > 0:
                with suppress(Unavailable):
                    error.revision = yield from self.session.fetch_compact_revision(remaining)
            raise

    def encode_writable_key(self, key: StrOrBytes) -> bytes:
        """Return the server's name for a key that is about to be written."""
        raw_key = self.namespace.to_server_key(key)
        if raw_key in self.session.announced_keys:
            raise InvalidRequest(
                f"this client announces {key!r}: to change it, call update() on the announcement"
            )
        return raw_key

    def to_entry(self, pair: mvccpb.KeyValue) -> Entry[Any]:
        return Entry(
            self.namespace.to_client_key(pair.key),
            pair.value,
            pair.create_revision,
            pair.mod_revision,
            pair.version,
            pair.lease,
            self.model,
        )

    def make_unstored_entry(self, key: StrOrBytes, value: object) -> Entry[Any]:
        """Return an entry that is not in the store."""
        return Entry(
            self.namespace.to_client_key(self.namespace.to_server_key(key)),
            self.encode_value(value),
            0,
            0,
            0,
            0,
            self.model,
        )

    def encode_value(self, value: object) -> bytes:
        """Return a value as it is stored. Raises TypeError if it has the wrong type."""
        if self.model is not bytes:
            from kvorum.client.serialization import serialize

            return serialize(value, self.model)
        if isinstance(value, bytes):
            return value
        if isinstance(value, str):
            return value.encode()
        raise TypeError(
            f"a value must be text or bytes, not {value!r}: convert it with json.dumps(), or"
            " store objects with db.typed()"
        )


# --- one key ------------------------------------------------------------------------------------


def get(
    view: SessionWithOptions, key: StrOrBytes, default: object, revision: int | None
) -> Plan[Entry[Any] | None]:
    request = pb.RangeRequest(key=view.namespace.to_server_key(key))
    # Created even if it is not needed, so that an invalid default always raises an error.
    default_entry = None if default is None else view.make_unstored_entry(key, default)
    if revision is not None:
        request.revision = check_int("revision", revision)
    if request.revision or view.serializable:
        response = yield from view.read_range(request)
    else:  # the fast path, because the current revision cannot be compacted
        response = yield from view.session.call(RANGE, request, view.timeout)
    for pair in response.kvs:
        return view.to_entry(pair)
    return default_entry


def list_contenders(view: SessionWithOptions, name: StrOrBytes) -> Plan[list[str]]:
    """Return the values in the queue of a lock or an election, starting with the oldest. Raises
    InvalidRequest if a key there has no lease."""
    key, end = view.namespace.lock_queue_range(name)
    response = yield from view.read_range(pb.RangeRequest(key=key, range_end=end))
    queue = sorted(map(view.to_entry, response.kvs), key=lambda entry: entry.create_revision)
    for entry in queue:
        check_has_lease(entry, name)
    return [entry.raw.decode(errors="replace") for entry in queue]


def put(
    view: SessionWithOptions,
    key: StrOrBytes,
    value: object,
    *,
    ttl: int | None,
    lease: Lease | int | None,
    retry: bool,
) -> Plan[int]:
    method = RETRYABLE_PUT if retry else PUT
    request = pb.PutRequest(key=view.encode_writable_key(key), value=view.encode_value(value))
    if ttl is None:
        if lease is not None:
            request.lease = resolve_lease_id(lease)
        try:
            response = yield from view.session.call(method, request, view.timeout)
        except LeaseLost:
            note_reported_loss(lease)
            raise
    elif lease is None:
        response = yield from call_with_shared_leases(
            view, method, request, [(check_int("ttl", ttl, 1), request)]
        )
    else:
        raise ValueError(TTL_AND_LEASE_MESSAGE)
    return response.header.revision


def call_with_shared_leases(
    view: SessionWithOptions,
    method: RpcMethod[M],
    request: Message,
    puts: list[tuple[int, pb.PutRequest]],
) -> Plan[M]:
    """Send a request in which these ``puts`` get shared leases, each with its lifetime. If a shared
    lease does not exist any more, somebody has revoked it, and the second attempt uses a new
    one."""
    view = view.share_timeout()
    for is_last in (False, True):
        for ttl, put in puts:
            timeout = view.get_request_timeout()
            put.lease = yield from view.leases.get_or_grant(ttl, timeout, view.deadline)
        try:
            return (yield from view.call(method, request))
        except LeaseLost:
            if is_last:
                raise
            for ttl, _ in puts:
                view.leases.discard(ttl)
    raise AssertionError("not reached")


# --- many keys ----------------------------------------------------------------------------------


def resolve_delete_range(namespace: KeyNamespace, **selector: Any) -> RequestRange:
    """Return the range of keys to delete. Raises ValueError for an empty prefix."""
    prefix = selector.get("prefix")
    if prefix is not None and not key_to_bytes(prefix):
        raise ValueError(
            'an empty prefix matches every key: to delete them all, pass start="", end=None'
        )
    return namespace.resolve_range(**selector)


class RangePaginator:
    """A range that is read in pages, all at the same revision."""

    def __init__(
        self,
        view: SessionWithOptions,
        key_range: RequestRange,
        *,
        revision: int | None,
        limit: int | None,
        reverse: bool,
    ) -> None:
        self.revision = 0 if revision is None else check_int("revision", revision)
        """The revision of all pages. 0 before the first page, unless the caller specified one."""
        self._view = view
        self._read = view.read_range
        self._start, self._end = key_range
        self._remaining = None if limit is None else check_int("limit", limit)
        self._reverse = reverse
        self._page_size = _FIRST_PAGE_KEYS
        self.is_done = self._remaining == 0

    def fetch_page(self) -> Plan[list[Entry[Any]]]:
        """Return the next page. After the last one, ``is_done`` is true."""
        size = self._page_size if self._remaining is None else min(self._page_size, self._remaining)
        request = pb.RangeRequest(
            key=self._start, range_end=self._end, limit=size, revision=self.revision
        )
        if self._reverse:
            request.sort_order = pb.RangeRequest.DESCEND
        response = yield from self._read(request)
        self._read = self._view.continue_read
        self.revision = self.revision or response.header.revision
        pairs = response.kvs
        if self._remaining is not None:
            self._remaining -= len(pairs)
        self.is_done = not response.more or self._remaining == 0
        if not self.is_done:
            self._advance(pairs[-1].key, response.ByteSize() // len(pairs))
        return list(map(self._view.to_entry, pairs))

    def _advance(self, last_key: bytes, entry_bytes: int) -> None:
        if self._reverse:
            self._end = last_key
        else:
            self._start = last_key + b"\0"  # no key can be between these two
        target_size = _TARGET_PAGE_BYTES // max(entry_bytes, 1)
        self._page_size = max(
            1, min(target_size, self._page_size * _PAGE_GROWTH_FACTOR, _MAX_PAGE_KEYS)
        )


def is_oversized(error: Error) -> bool:
    """Whether a server has refused a request for the number of its operations or bytes."""
    return any(text in error.message for text in _OVERSIZED_MESSAGES)


def shrink_refused_batch(error: InvalidRequest, count: int) -> int:
    """Return how many items to send after a server has refused ``count`` of them, because servers
    do not publish their limits. Raises ``error`` if fewer items would not help."""
    if count == 1 or not is_oversized(error):
        raise error
    return count // 2


class BatchPutWriter:
    """Writes pairs in order, many in each transaction. ``method`` is used to send them."""

    def __init__(
        self,
        view: SessionWithOptions,
        pairs: Mapping[str, Any] | Iterable[tuple[StrOrBytes, Any]],
        lease: Lease | int | None,
        *,
        method: RpcMethod[pb.TxnResponse] = TXN,
    ) -> None:
        self.written = 0
        self._method = method
        self._view = view
        self._pairs = iter(pairs.items() if isinstance(pairs, Mapping) else pairs)
        self._pending: deque[tuple[bytes, bytes]] = deque()
        """Pairs that were taken from the caller, but are not written yet."""
        self._lease = lease
        self._max_ops = _MAX_BATCH_OPS

    def write_batch(self) -> Plan[bool]:
        """Write the next batch. Return False if there are no pairs left."""
        batch = self._collect_batch()
        if not batch:
            return False
        lease = resolve_lease_id(self._lease)
        puts = [
            pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))
            for key, value in batch
        ]
        try:
            yield from self._view.call(self._method, pb.TxnRequest(success=puts))
        except InvalidRequest as error:
            self._max_ops = shrink_refused_batch(error, len(batch))
            self._pending.extendleft(reversed(batch))
            return True
        self.written += len(batch)
        return True

    def _collect_batch(self) -> list[tuple[bytes, bytes]]:
        """Return as many pairs as fit into one transaction, which cannot have the same key
        twice."""
        batch: dict[bytes, bytes] = {}
        size = 0
        while len(batch) < self._max_ops and (pair := self._next_pair()) is not None:
            size += len(pair[0]) + len(pair[1]) + _PUT_OVERHEAD_BYTES
            if batch and (pair[0] in batch or size > _MAX_BATCH_BYTES):
                self._pending.appendleft(pair)
                break
            batch[pair[0]] = pair[1]
        return list(batch.items())

    def _next_pair(self) -> tuple[bytes, bytes] | None:
        if self._pending:
            return self._pending.popleft()
        for pair in self._pairs:
            try:
                key, value = () if isinstance(pair, _NON_PAIR_TYPES) else pair
            except (TypeError, ValueError):
                raise TypeError(f"expected a (key, value) pair, not {pair!r}") from None
            return self._view.encode_writable_key(key), self._view.encode_value(value)
        return None
