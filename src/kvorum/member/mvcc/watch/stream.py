"""One Watch call: a client's requests to create and cancel watches, and the replies."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

from kvorum.common import errors, failpoint
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.mvcc.watch.types import (
    FRAGMENT,
    NO_DELETE,
    NO_PUT,
    NO_WATCH,
    OPEN_END,
    PREV_KV,
    CheckWatch,
    Watcher,
    WatchID,
    WatchSink,
)
from kvorum.member.mvcc.watch.wire import CANCELED, CREATED, cancel_tail, watch_id_field

if TYPE_CHECKING:
    from kvorum.member.mvcc.watch.hub import WatchHub

EMPTY_RANGE = "mvcc: watcher range is empty"
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"

_FILTERS: dict[int, int] = {
    pb.WatchCreateRequest.NOPUT: NO_PUT,
    pb.WatchCreateRequest.NODELETE: NO_DELETE,
}


class WatchStream:
    """The watches of one Watch call.

    The owner passes in the requests, calls `on_writable` when the sink accepts messages again, and
    calls `close` when the call ends for any reason.

    ``blocked`` contains the watchers that wait for the sink, starting with the one that has waited
    longest. ``synced`` and ``compacted`` count the watchers in these states. ``ready`` means that
    the stream is in the hub's queue, so that its blocked watchers will continue.
    """

    def __init__(self, hub: WatchHub, sink: WatchSink, check: CheckWatch | None) -> None:
        self._hub = hub
        self._check = check
        self._next_id = WatchID(0)
        self._progress_wanted = False
        self._rest: failpoint.Rest | None = None
        self.sink = sink
        self._unread = 0  # the number of replies sent since the sink was last writable
        self.send = sink.send  # looked up once, which saves a method object per watch
        self.writable = sink.writable
        self._break_off = sink.break_off
        self.watchers: dict[WatchID, Watcher] = {}
        self.blocked: OrderedDict[Watcher, None] = OrderedDict()
        self.synced = 0
        self.compacted = 0
        self.ready = False
        self.closed = False

    def handle(self, request: pb.WatchRequest) -> None:
        """Handle a request. As in etcd, unknown kinds of requests are ignored.

        Raises errors.RequestTooManyRequests like `create`.
        """
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self.create(request.create_request)
        elif kind == "cancel_request":
            self.cancel(WatchID(request.cancel_request.watch_id))
        elif kind == "progress_request":
            self.progress()

    def create(self, request: pb.WatchCreateRequest) -> None:
        """Create a watch, and reply that it was created or why it was refused.

        Raises errors.RequestTooManyRequests if the client sends requests without ever reading the
        replies. The call must then be ended.
        """
        # A request may arrive in the same iteration of the event loop in which the call has ended.
        if self.closed:
            return
        # As in etcd, an empty key means the lowest possible key.
        key = request.key or b"\0"
        reason = self._refusal(key, request)
        watcher = Watcher(self, NO_WATCH, key, _end_of(request), kind=_kind_of(request))
        reason = reason or self.sink.retain(watcher.memory)
        if reason is not None:
            self._reply(watch_id_field(NO_WATCH), cancel_tail(created=True, reason=reason))
            return
        watcher.id = self._new_id(request)
        watcher.id_field = watch_id_field(watcher.id)
        self.watchers[watcher.id] = watcher
        self._hub.admit(watcher, request.start_revision, notices=request.progress_notify)
        self._reply(watcher.id_field, CREATED)

    def _refusal(self, key: bytes, request: pb.WatchCreateRequest) -> str | None:
        """Return why a watch cannot be created, or None if it can.

        The texts and the order of the checks are etcd's.
        """
        if request.start_revision < 0:
            return errors.Compacted.message
        # The check receives the original request, and interprets an open end itself.
        denied = self._check(key, request.range_end) if self._check else None
        if denied is not None:
            return denied
        if _end_of(request) and key >= request.range_end:
            return EMPTY_RANGE
        if request.watch_id and request.watch_id in self.watchers:
            return DUPLICATE_ID
        return None

    def _new_id(self, request: pb.WatchCreateRequest) -> WatchID:
        """Return the ID that the client requests, or else the next free one."""
        if request.watch_id:
            return WatchID(request.watch_id)
        # The client may have chosen some of the next IDs itself.
        id = self._next_id
        while id in self.watchers:
            id = WatchID(id + 1)
        self._next_id = WatchID(id + 1)
        return id

    def cancel(self, id: WatchID) -> None:
        """End a watch, and notify the client.

        As in etcd, there is no reply if the ID does not exist. Raises errors.RequestTooManyRequests
        like `create`.
        """
        watcher = self.watchers.pop(id, None)
        if watcher is not None:
            self._hub.discard(watcher)
            self.sink.release(watcher.memory)
            self._reply(watcher.id_field, CANCELED)

    def progress(self) -> None:
        """Tell the client up to which revision it has received everything.

        If all watches are up to date, this sends one notification for all of them, with the watch
        ID -1. Otherwise, like etcd, it sends nothing. If the sink is full, a single notification
        follows when it is writable again, whatever the number of requests.
        """
        if not self.synced or self.synced + self.compacted < len(self.watchers):
            return
        # This is a flag and not a queue, because a client that sends requests without reading must
        # not use up memory.
        self._progress_wanted = not self.writable(0)
        if not self._progress_wanted:
            self.send(self._hub.front() + watch_id_field(NO_WATCH))

    def on_writable(self) -> None:
        """Continue with everything that was waiting for the sink, which accepts messages again."""
        self._unread = 0
        if self._progress_wanted:
            # `progress` sets this again if the sink is full by then.
            self._progress_wanted = False
            self.progress()
        if self.blocked:
            self._hub.resume(self)

    def must_rest(self) -> bool:
        """Whether a failpoint delays the next response with events.

        The watch then waits, as if the client was not reading.
        """
        if self._rest is None:
            self._rest = failpoint.Rest(self.on_writable)
        return self._rest.holds("beforeSendWatchResponse")

    @property
    def resting(self) -> bool:
        """Whether a failpoint is currently delaying responses."""
        return self._rest is not None and self._rest.waits

    def close(self) -> None:
        """Remove all watches, and stop sending."""
        if self.closed:
            return
        self.closed = True
        self._hub.remove_stream(self)

    def break_off(self) -> None:
        """End the call with an error. The hub has already removed the stream and its watches."""
        self.closed = True
        self.watchers.clear()
        self.blocked.clear()
        self._break_off()

    def _reply(self, id_field: bytes, tail: bytes) -> None:
        """Reply to a request, even if the sink is full, because the request has already been
        completed."""
        writable = self.writable(0)
        self._unread = 0 if writable else self._unread + 1
        # Replies are sent even if the sink is full, so their number must be limited.
        if self._unread > self._hub.limits.control_backlog:
            raise errors.RequestTooManyRequests
        self.send(self._hub.reply_header() + id_field + tail)


def _end_of(request: pb.WatchCreateRequest) -> bytes | None:
    """Return the end of the watched range: None for a single key, b"" for no upper limit.

    In requests, the latter is a single zero byte.
    """
    if not request.range_end:
        return None
    return OPEN_END if request.range_end == b"\0" else request.range_end


def _kind_of(request: pb.WatchCreateRequest) -> int:
    """Return the options of a request as the bits of `Watcher.kind`."""
    kind = PREV_KV if request.prev_kv else 0
    if request.fragment:
        kind |= FRAGMENT
    for filter in request.filters:
        kind |= _FILTERS.get(filter, 0)
    return kind
