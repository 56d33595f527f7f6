"""Reading and writing keys."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum.client.errors import (
    RESTORED_MESSAGE,
    AccessDenied,
    Compacted,
    InvalidRequest,
    LeaseLost,
    Restored,
    Unavailable,
)
from kvorum.client.namespace import MISSING, KeyNamespace, RequestRange, key_to_bytes, key_to_str
from kvorum.client.operations.shared_leases import (
    SharedLeasePool,
    note_reported_loss,
    resolve_lease_id,
)
from kvorum.client.plan import Companion, Plan
from kvorum.client.results import Entry, StrOrBytes, decode_entries, decode_record
from kvorum.client.rpc_methods import PUT, RANGE, RETRYABLE_PUT, RpcMethod
from kvorum.client.session import SharedConnectionState
from kvorum.client.validation import check_int, check_seconds

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum._common.record_memory import Record
    from kvorum.client.lease import Lease

M = TypeVar("M")

_FUTURE_REVISION_MESSAGE: Final = "etcdserver: mvcc: required revision is a future revision"
TTL_AND_LEASE_MESSAGE: Final = "ttl= and lease= cannot be combined: pass only one of them"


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

    def call(self, method: RpcMethod[M], request: Message, companion: Companion = None) -> Plan[M]:
        timeout = self.get_request_timeout()
        return self.session.call(
            method, request, timeout, deadline=self.deadline, companion=companion
        )

    def fetch_revision(self, key: bytes) -> Plan[int]:
        """Return the store's current revision, as confirmed by a majority. The user must be allowed
        to read ``key``."""
        response = yield from self.call(RANGE, pb.RangeRequest(key=key, count_only=True))
        return response.header.revision

    def continue_read(
        self, method: RpcMethod[M], request: pb.RangeRequest, companion: Companion = None
    ) -> Plan[M]:
        """Like `read`, for a revision that an earlier response has named."""
        try:
            return (yield from self.read(method, request, companion))
        except InvalidRequest as error:
            if error.message != _FUTURE_REVISION_MESSAGE:
                raise
            if self.serializable:
                raise Unavailable("this member is behind the previous one", error.code) from None
            raise Restored(RESTORED_MESSAGE, error.code) from None

    def read_range(self, request: pb.RangeRequest) -> Plan[pb.RangeResponse]:
        return self.read(RANGE, request)

    def read(
        self, method: RpcMethod[M], request: pb.RangeRequest, companion: Companion = None
    ) -> Plan[M]:
        """Read a range, from any member if the settings allow it. A Compacted error includes the
        compaction revision."""
        request.serializable = self.serializable
        timeout = self.get_request_timeout()
        ends_at = monotonic() + timeout
        try:
            return (
                yield from self.session.call(
                    method,
                    request,
                    timeout,
                    leaderless=self.serializable,
                    deadline=self.deadline,
                    companion=companion,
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
        return decode_entries((pair,), len(self.namespace.prefix), self.model)[0]

    def to_entries(self, pairs: Iterable[mvccpb.KeyValue]) -> list[Entry[Any]]:
        return decode_entries(pairs, len(self.namespace.prefix), self.model)

    def to_shared_entry(self, raw_key: bytes, record: Record) -> Entry[Any] | None:
        """Return None for the record of a key that does not exist."""
        return decode_record(self.namespace.to_client_key(raw_key), record, self.model)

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
    if revision is None and view.session.may_share:
        return _get_shared_or_fetch(view, key, default)
    return fetch(view, key, default, revision)


def _get_shared_or_fetch(
    view: SessionWithOptions, key: StrOrBytes, default: object
) -> Plan[Entry[Any] | None]:
    yield from view.session.pause_if_due()
    entry = get_at_once(view, key, default)
    return (yield from fetch(view, key, default, None)) if entry is MISSING else entry


def get_at_once(view: SessionWithOptions, key: StrOrBytes, default: object) -> Any:
    """Return the result of `get` if the key is in shared memory, or else MISSING. A plan would take
    twice as long."""
    raw_key = view.namespace.to_server_key(key)
    if (shared := view.session.read_shared((raw_key,))) is None:
        return MISSING
    _, _, (record,) = shared
    default_entry = None if default is None else view.make_unstored_entry(key, default)
    return view.to_shared_entry(raw_key, record) or default_entry


def fetch(
    view: SessionWithOptions, key: StrOrBytes, default: object, revision: int | None
) -> Plan[Entry[Any] | None]:
    """Like `get`, always with a request."""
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
        try:
            for ttl, put in puts:
                put.lease = yield from view.leases.get_or_grant(ttl, view.call)
            return (yield from view.call(method, request))
        except LeaseLost:
            if is_last:
                raise
            for ttl, _ in puts:
                view.leases.discard(ttl)
        except AccessDenied:
            if is_last or not view.leases.stop_sharing(ttl for ttl, _ in puts):
                raise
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
