"""One Watch call: a client's requests to create and cancel watches, and the replies."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvorum._common import errors
from kvorum._member.mvcc.watch.response_encoding import (
    CREATED_FIELD,
    encode_cancel_body,
    encode_watch_id,
)
from kvorum._member.mvcc.watch.types import (
    FRAGMENT,
    NO_DELETE,
    NO_PUT,
    NO_WATCH,
    OPEN_END,
    PREV_KV,
    WatchAuthorizer,
    WatchID,
    WatchSink,
)
from kvorum._member.mvcc.watch.watcher import BaseWatchStream, Watcher, WatcherSyncState
from kvorum._wire.pb import etcdserverpb as pb

if TYPE_CHECKING:
    from kvorum._member.mvcc.watch.hub import WatchHub

EMPTY_RANGE_REASON = "mvcc: watcher range is empty"
DUPLICATE_ID_REASON = "mvcc: duplicate watch ID provided on the WatchStream"

_FILTER_FLAGS: dict[int, int] = {
    pb.WatchCreateRequest.NOPUT: NO_PUT,
    pb.WatchCreateRequest.NODELETE: NO_DELETE,
}


class WatchStream(BaseWatchStream):
    """The watches of one Watch call.

    The owner passes in the requests, calls `on_writable` when the sink accepts messages again, and
    calls `close` when the call ends for any reason. It may set ``on_auth_changed``, which receives
    this stream after a change to users or roles.
    """

    def __init__(self, hub: WatchHub, sink: WatchSink, authorize: WatchAuthorizer | None) -> None:
        super().__init__(sink)
        self._hub = hub
        self._authorize = authorize
        self._next_id = WatchID(0)
        self._progress_pending = False
        self.on_auth_changed: Callable[[WatchStream], None] | None = None
        self.sink = sink
        self._abort_sink = sink.abort
        self.closed = False

    def handle(self, request: pb.WatchRequest) -> None:
        """Handle a request. As in etcd, unknown kinds of requests are ignored."""
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self.create(request.create_request)
        elif kind == "cancel_request":
            self.cancel(WatchID(request.cancel_request.watch_id))
        elif kind == "progress_request":
            self.request_progress()

    def create(self, request: pb.WatchCreateRequest) -> None:
        """Create a watch, and reply that it was created or why it was refused."""
        # A request may arrive in the same iteration of the event loop in which the call has ended.
        if self.closed:
            return
        # As in etcd, an empty key means the lowest possible key.
        key = request.key or b"\0"
        reason = self._get_rejection_reason(key, request)
        watcher = Watcher(
            self, NO_WATCH, key, _parse_range_end(request), flags=_parse_watch_flags(request)
        )
        reason = reason or self.sink.retain(watcher.memory_bytes)
        if reason is not None:
            self._send_reply(
                encode_watch_id(NO_WATCH), encode_cancel_body(created=True, reason=reason)
            )
            return
        watcher.id = self._allocate_watch_id(request)
        watcher.id_field = encode_watch_id(watcher.id)
        self.watchers[watcher.id] = watcher
        self._hub.add_watcher(
            watcher, request.start_revision, progress_notify=request.progress_notify
        )
        self._send_reply(watcher.id_field, CREATED_FIELD)

    def _get_rejection_reason(self, key: bytes, request: pb.WatchCreateRequest) -> str | None:
        """Return why a watch cannot be created, or None if it can.

        The texts and the order of the checks are etcd's.
        """
        if request.start_revision < 0:
            return errors.Compacted.message
        # The check receives the original request, and interprets an open end itself.
        denied = self._authorize(key, request.range_end) if self._authorize else None
        if denied is not None:
            return denied
        if _parse_range_end(request) and key >= request.range_end:
            return EMPTY_RANGE_REASON
        if request.watch_id and request.watch_id in self.watchers:
            return DUPLICATE_ID_REASON
        return None

    def _allocate_watch_id(self, request: pb.WatchCreateRequest) -> WatchID:
        """Return the ID that the client requests, or else the next free one."""
        if request.watch_id:
            return WatchID(request.watch_id)
        # The client may have chosen some of the next IDs itself.
        id = self._next_id
        while id in self.watchers:
            id = WatchID(id + 1)
        self._next_id = WatchID(id + 1)
        return id

    def cancel(self, id: WatchID, reason: str = "") -> None:
        """End a watch, and notify the client.

        As in etcd, there is no reply if the ID does not exist.
        """
        watcher = self.watchers.pop(id, None)
        if watcher is not None:
            self._hub.remove_watcher(watcher)
            self.sink.release(watcher.memory_bytes)
            self._send_reply(watcher.id_field, encode_cancel_body(reason=reason))

    def cancel_denied(self, authorize: WatchAuthorizer) -> None:
        """End each watch for which ``authorize`` returns a reason."""
        for watcher in list(self.watchers.values()):
            if self.closed:  # by a send
                return
            # The client already knows that a compacted watch has ended.
            if watcher.state is not WatcherSyncState.COMPACTED:
                reason = authorize(watcher.key, _format_range_end(watcher.end))
                if reason is not None:
                    self.cancel(watcher.id, reason)

    def request_progress(self) -> None:
        """Tell the client up to which revision it has received everything.

        If all watches are up to date, this sends one notification for all of them, with the watch
        ID -1. Otherwise, like etcd, it sends nothing. If the sink is full, a single notification
        follows when it is writable again, whatever the number of requests.
        """
        if not self.synced or self.synced + self.compacted < len(self.watchers):
            return
        # This is a flag and not a queue, because a client that sends requests without reading must
        # not use up memory.
        self._progress_pending = not self.writable(0)
        if not self._progress_pending:
            self.send(self._hub.encode_progress_header() + encode_watch_id(NO_WATCH))

    def on_writable(self) -> None:
        self.is_full_of_postponed_events = False
        if self._progress_pending:
            # `request_progress` sets this again if the sink is full by then.
            self._progress_pending = False
            self.request_progress()
        if self.blocked:
            self._hub.resume_stream(self)

    def close(self) -> None:
        """Remove all watches, and stop sending."""
        if self.closed:
            return
        self.closed = True
        self._hub.remove_stream(self)

    def abort(self) -> None:
        """End the call with an error. The hub has already removed the stream and its watches."""
        self.closed = True
        self.watchers.clear()
        self.blocked.clear()
        self._abort_sink()

    def _send_reply(self, id_field: bytes, body: bytes) -> None:
        """Reply to a request, even if the sink is full, because the request has already been
        completed. The call accepts only a few more requests until its client reads."""
        self.send(self._hub.encode_reply_header() + id_field + body)


def _parse_range_end(request: pb.WatchCreateRequest) -> bytes | None:
    """Return the end of the watched range: None for a single key, b"" for no upper limit.

    In requests, the latter is a single zero byte.
    """
    if not request.range_end:
        return None
    return OPEN_END if request.range_end == b"\0" else request.range_end


def _format_range_end(end: bytes | None) -> bytes:
    """Reverse `_parse_range_end`."""
    if end is None:
        return b""
    return b"\0" if end == OPEN_END else end


def _parse_watch_flags(request: pb.WatchCreateRequest) -> int:
    """Return the options of a request as the bits of `Watcher.flags`."""
    flags = PREV_KV if request.prev_kv else 0
    if request.fragment:
        flags |= FRAGMENT
    for filter in request.filters:
        flags |= _FILTER_FLAGS.get(filter, 0)
    return flags
