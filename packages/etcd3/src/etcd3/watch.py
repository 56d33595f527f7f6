"""Watches. If a server fails, a watch resumes on another server without missing or repeating
events."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, Final, TypeAlias
from weakref import WeakValueDictionary

from etcd3._error_translation import translate_watch_errors
from etcd3.events import Event, new_event
from etcd3.exceptions import WatchTimedOut
from etcd3.utils import to_bytes
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum.client.blocking.transport import Transport
from kvorum.client.blocking.watch_stream import WatchStream
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import DeadlineExceeded
from kvorum.client.results import StrOrBytes

log: Final = logging.getLogger(__name__)

WatchCallback: TypeAlias = Callable[[Any], object]
"""A function that is called with each `WatchResponse`. If the watch fails, the function is called
with the exception."""

_EVENT_TYPE_BY_FILTER: Final[dict[int, int]] = {
    pb.WatchCreateRequest.NOPUT: mvccpb.Event.PUT,
    pb.WatchCreateRequest.NODELETE: mvccpb.Event.DELETE,
}
"""The type of event that each filter omits."""


@dataclass
class WatchResponse:
    """A batch of events that arrived together. The batch is empty for a progress notification."""

    header: pb.ResponseHeader
    events: list[Event]


class Watch:
    """A watch with its own connection. Only one thread may iterate over it, but any thread can
    cancel it."""

    def __init__(
        self,
        transport: Transport,
        view: SessionWithOptions,
        key: StrOrBytes,
        *,
        range_end: StrOrBytes | None = None,
        start_revision: int | None = None,
        progress_notify: bool = False,
        filters: Iterable[int] | None = None,
        prev_kv: bool = False,
    ) -> None:
        try:
            self._omitted_types = {
                _EVENT_TYPE_BY_FILTER[filter_type] for filter_type in filters or ()
            }
        except KeyError as error:
            raise ValueError(f"a filter must be NOPUT or NODELETE, not {error}") from None
        self._progress_notify = progress_notify
        self._deadline = view.deadline
        self.is_canceled = False
        key_range = to_bytes(key), to_bytes(range_end or b"")
        after = start_revision - 1 if start_revision else None
        self._stream = WatchStream(transport, view, key_range, after=after, previous=prev_kv)
        # The callback must not be a method of this object: the reference cycle would keep an
        # abandoned watch's connection open until the next garbage collection.
        self._responses: deque[pb.WatchResponse] = deque()
        self._stream.on_response = self._responses.append
        with translate_watch_errors():
            self._stream.start()

    def __iter__(self) -> Iterator[WatchResponse]:
        try:
            while not self.is_canceled:
                yield from self._read_responses()
        finally:
            self._stream.cancel_call()

    def _read_responses(self) -> Iterator[WatchResponse]:
        """Wait for responses and yield them. An outage does not interrupt the wait. Raises
        WatchTimedOut if the deadline passes."""
        delivered = self._stream.position
        try:
            with translate_watch_errors():
                self._stream.read(self._deadline)
        except DeadlineExceeded:
            raise WatchTimedOut("no event arrived in time") from None
        except RuntimeError:
            if not self.is_canceled:  # this error is expected if the client closes mid-reconnect
                raise
        while self._responses and not self.is_canceled:
            response = self._responses.popleft()
            events = [
                new_event(event)
                for event in response.events
                # A member that lags behind may send events from before the watch started.
                if event.kv.mod_revision > delivered and event.type not in self._omitted_types
            ]
            if events or (self._progress_notify and not response.events):
                yield WatchResponse(response.header, events)

    def cancel(self) -> None:
        """Stop the watch. Any loop that is iterating over the watch ends normally."""
        self.is_canceled = True
        self._stream.close()


class Watcher:
    """Manages all of a client's watches."""

    def __init__(self, transport: Transport, view: SessionWithOptions) -> None:
        self._transport = transport
        self._view = view
        self._ids = count()
        self._watches: WeakValueDictionary[int, Watch] = WeakValueDictionary()
        self._registry_lock = threading.Lock()
        self._callback_lock = threading.Lock()
        """Ensures that only one callback runs at a time. Applications rely on this, because
        python-etcd3 runs all of a client's callbacks in one thread."""

    def start(
        self, key: StrOrBytes, deadline: float | None = None, **options: Any
    ) -> tuple[int, Watch]:
        """Create a watch and return (watch ID, watch). ``deadline`` is a ``time.monotonic()``
        value."""
        watch = Watch(self._transport, self._view.replace(deadline=deadline), key, **options)
        with self._registry_lock:
            watch_id = next(self._ids)
            self._watches[watch_id] = watch
        return watch_id, watch

    def add_callback(self, key: StrOrBytes, callback: WatchCallback, **options: Any) -> int:
        """Create a watch, and start a thread that passes its responses to ``callback``. Return the
        watch ID."""
        watch_id, watch = self.start(key, **options)
        name = f"etcd3 watch {watch_id}"
        threading.Thread(
            target=self._dispatch_responses, args=(watch, callback), name=name, daemon=True
        ).start()
        return watch_id

    def _dispatch_responses(self, watch: Watch, callback: WatchCallback) -> None:
        try:
            for response in watch:
                self._invoke_callback(watch, callback, response)
        except Exception as error:
            self._invoke_callback(watch, callback, error)

    def _invoke_callback(
        self, watch: Watch, callback: WatchCallback, result: WatchResponse | Exception
    ) -> None:
        with self._callback_lock:
            try:
                if not watch.is_canceled:
                    callback(result)
            except Exception:
                log.exception("a watch callback failed")

    def cancel(self, watch_id: int) -> None:
        """Stop a watch, if it still exists."""
        if watch := self._watches.get(watch_id):
            watch.cancel()

    def close(self) -> None:
        """Stop all watches."""
        with self._registry_lock:
            watches = list(self._watches.values())
        for watch in watches:
            watch.cancel()
