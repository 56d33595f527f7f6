"""Reading and writing keys."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from copy import copy
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum.client.arguments import seconds, whole
from kvorum.client.data import Data, Entry
from kvorum.client.errors import Compacted, Lost, Refused
from kvorum.client.methods import PUT, PUT_AGAIN, RANGE, TXN, Method
from kvorum.client.plans.leases import SharedLeases, lease_id
from kvorum.client.session import Plan, Session
from kvorum.client.spaces import Space, Span, decode, encode
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum.client.lease import Lease

M = TypeVar("M")

_FIRST_PAGE: Final = 64
_LARGEST_PAGE: Final = 10_000
_PAGE_BYTES: Final = 1 << 20
"""The target size of a page. It is converted to a number of entries by their size in the previous
page."""
_GROWTH: Final = 16
_BATCH: Final = 128
"""Writes per transaction, which is etcd's default for --max-txn-ops."""
TOO_MANY: Final = "too many operations"
"""The server's message for a transaction with more writes than it allows."""
_BATCH_BYTES: Final = 1 << 20
"""etcd accepts requests of up to 1.5 MiB."""
TWO_LEASES: Final = "ttl= and lease= cannot be combined: pass only one of them"
_NO_PAIRS: Final = (str, dict, set)
"""Types that Python would also unpack into a key and a value if they contain two items."""
_PAIR_BYTES: Final = 32
"""The maximum size of a write in a request, without its key and value."""


class View:
    """The settings of a client, and what it shares with other clients."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.leases = SharedLeases(session)
        self.space = Space(encode(session.settings.prefix))
        self.timeout = session.settings.timeout
        self.until: float | None = None
        """When the caller stops waiting for a lock or a recipe (see `Session.ask`)."""
        self.serializable = False
        self.model: Any = bytes
        """The type of the values in the program."""

    def __str__(self) -> str:
        inside = f", {decode(self.space.prefix)!r}" if self.space.prefix else ""
        return ", ".join(map(str, self.session.settings.urls)) + inside

    def changed(self, **settings: Any) -> View:
        """Return a view with other settings, on the same connections. None keeps the current
        setting."""
        other = copy(self)
        vars(other).update({name: new for name, new in settings.items() if new is not None})
        seconds("timeout", other.timeout, some=True)
        return other

    def ask(self, method: Method[M], request: Message) -> Plan[M]:
        return self.session.ask(method, request, self.timeout, until=self.until)

    def read(self, request: pb.RangeRequest) -> Plan[pb.RangeResponse]:
        """Read a range, from any member if the settings allow it. Compacted says after which
        revision there is still history."""
        request.serializable = self.serializable
        try:
            return (
                yield from self.session.ask(
                    RANGE, request, self.timeout, alone=self.serializable, until=self.until
                )
            )
        except Compacted as error:
            error.revision = yield from self.session.compacted(self.timeout)
            raise

    def written(self, key: Data) -> bytes:
        """Return the server's name for a key that is about to be written."""
        raw = self.space.key(key)
        if raw in self.session.announced:
            raise Refused(
                f"this client announces {key!r}: to change it, call update() on the announcement"
            )
        return raw

    def entry(self, pair: mvccpb.KeyValue) -> Entry[Any]:
        return Entry(
            self.space.name(pair.key),
            pair.value,
            pair.create_revision,
            pair.mod_revision,
            pair.version,
            pair.lease,
            self.model,
        )

    def unwritten(self, key: Data, value: object) -> Entry[Any]:
        """Return an entry that is not in the store."""
        return Entry(self.space.name(self.space.key(key)), self.raw(value), 0, 0, 0, 0, self.model)

    def raw(self, value: object) -> bytes:
        """Return a value as it is stored. Raises TypeError if it has the wrong type."""
        if self.model is not bytes:
            from kvorum.client.models import dump

            return dump(value, self.model)
        if isinstance(value, bytes):
            return value
        if isinstance(value, str):
            return value.encode()
        raise TypeError(
            f"a value must be text or bytes, not {value!r}: convert it, for example with str()"
        )


# --- one key ------------------------------------------------------------------------------------


def get(view: View, key: Data, default: object, revision: int | None) -> Plan[Entry[Any] | None]:
    request = pb.RangeRequest(key=view.space.key(key))
    # Created even if it is not needed, so that an invalid default always raises an error.
    missing = None if default is None else view.unwritten(key, default)
    if revision is not None:
        request.revision = whole("revision", revision)
    if request.revision or view.serializable:
        answer = yield from view.read(request)
    else:  # the fast path, because the current revision cannot be compacted
        answer = yield from view.session.ask(RANGE, request, view.timeout)
    for pair in answer.kvs:
        return view.entry(pair)
    return missing


def contenders(view: View, name: Data) -> Plan[list[str]]:
    """Return the values in the queue of a lock or an election, starting with the oldest."""
    key, end = view.space.queue(name)
    answer = yield from view.read(pb.RangeRequest(key=key, range_end=end))
    queue = sorted(answer.kvs, key=lambda pair: pair.create_revision)
    return [pair.value.decode(errors="replace") for pair in queue]


def put(
    view: View, key: Data, value: object, *, ttl: int | None, lease: Lease | int | None, retry: bool
) -> Plan[int]:
    method = PUT_AGAIN if retry else PUT
    request = pb.PutRequest(key=view.written(key), value=view.raw(value))
    if ttl is None:
        if lease is not None:
            request.lease = lease_id(lease)
        answer = yield from view.session.ask(method, request, view.timeout)
    elif lease is None:
        answer = yield from with_ttl(view, method, request, [(whole("ttl", ttl, 1), request)])
    else:
        raise ValueError(TWO_LEASES)
    return answer.header.revision


def with_ttl(
    view: View, method: Method[M], request: Message, puts: list[tuple[int, pb.PutRequest]]
) -> Plan[M]:
    """Send a request in which these ``puts`` get shared leases, each with its lifetime. If a shared
    lease does not exist any more, somebody has revoked it, and the second attempt uses a new
    one."""
    for is_last in (False, True):
        for ttl, put in puts:
            put.lease = yield from view.leases.take(ttl, view.timeout, view.until)
        try:
            return (yield from view.ask(method, request))
        except Lost:
            if is_last:
                raise
            for ttl, _ in puts:
                view.leases.forget(ttl)
    raise AssertionError("not reached")


# --- many keys ----------------------------------------------------------------------------------


def deletable(space: Space, **keys: Any) -> Span:
    """Return the range of keys to delete. Raises ValueError for an empty prefix."""
    prefix = keys.get("prefix")
    if prefix is not None and not encode(prefix):
        raise ValueError(
            'an empty prefix matches every key: to delete them all, pass start="", end=None'
        )
    return space.span(**keys)


class Pages:
    """A range that is read in pages, all at the same revision."""

    def __init__(
        self, view: View, span: Span, *, revision: int | None, limit: int | None, reverse: bool
    ) -> None:
        self.revision = 0 if revision is None else whole("revision", revision)
        """The revision of all pages. 0 before the first page, unless the caller asked for one."""
        self._view = view
        self._start, self._end = span
        self._left = None if limit is None else whole("limit", limit)
        self._reverse = reverse
        self._size = _FIRST_PAGE
        self.is_done = self._left == 0

    def next(self) -> Plan[list[Entry[Any]]]:
        """Return the next page. After the last one, ``is_done`` is true."""
        size = self._size if self._left is None else min(self._size, self._left)
        request = pb.RangeRequest(
            key=self._start, range_end=self._end, limit=size, revision=self.revision
        )
        if self._reverse:
            request.sort_order = pb.RangeRequest.DESCEND
        answer = yield from self._view.read(request)
        self.revision = self.revision or answer.header.revision
        pairs = answer.kvs
        if self._left is not None:
            self._left -= len(pairs)
        self.is_done = not answer.more or self._left == 0
        if not self.is_done:
            self._go_on(pairs[-1].key, answer.ByteSize() // len(pairs))
        return list(map(self._view.entry, pairs))

    def _go_on(self, last: bytes, entry_bytes: int) -> None:
        if self._reverse:
            self._end = last
        else:
            self._start = last + b"\0"  # no key can be between these two
        fitting = _PAGE_BYTES // max(entry_bytes, 1)
        self._size = max(1, min(fitting, self._size * _GROWTH, _LARGEST_PAGE))


class Batches:
    """Writes pairs in order, many in each transaction. ``method`` is used to send them."""

    def __init__(
        self,
        view: View,
        pairs: Mapping[str, Any] | Iterable[tuple[Data, Any]],
        lease: Lease | int | None,
        *,
        method: Method[pb.TxnResponse] = TXN,
    ) -> None:
        self.written = 0
        self._method = method
        self._view = view
        self._pairs = iter(pairs.items() if isinstance(pairs, Mapping) else pairs)
        self._again: deque[tuple[bytes, bytes]] = deque()
        """Pairs that were taken from the caller, but are not written yet."""
        self._lease = lease
        self._most = _BATCH

    def next(self) -> Plan[bool]:
        """Write the next batch. Return False if there are no pairs left."""
        batch = self._take()
        if not batch:
            return False
        lease = lease_id(self._lease)
        puts = [
            pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))
            for key, value in batch
        ]
        try:
            yield from self._view.ask(self._method, pb.TxnRequest(success=puts))
        except Refused as error:
            if TOO_MANY not in error.message or len(batch) == 1:
                raise
            self._most = len(batch) // 2  # this server allows fewer
            self._again.extendleft(reversed(batch))
            return True
        self.written += len(batch)
        return True

    def _take(self) -> list[tuple[bytes, bytes]]:
        """Return as many pairs as fit into one transaction, which cannot have the same key
        twice."""
        batch: dict[bytes, bytes] = {}
        size = 0
        while len(batch) < self._most and (pair := self._pair()) is not None:
            size += len(pair[0]) + len(pair[1]) + _PAIR_BYTES
            if batch and (pair[0] in batch or size > _BATCH_BYTES):
                self._again.appendleft(pair)
                break
            batch[pair[0]] = pair[1]
        return list(batch.items())

    def _pair(self) -> tuple[bytes, bytes] | None:
        if self._again:
            return self._again.popleft()
        for pair in self._pairs:
            try:
                key, value = () if isinstance(pair, _NO_PAIRS) else pair
            except (TypeError, ValueError):
                raise TypeError(f"expected a (key, value) pair, not {pair!r}") from None
            return self._view.written(key), self._view.raw(value)
        return None
