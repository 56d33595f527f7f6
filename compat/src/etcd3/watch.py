"""Watches, which continue on another server without missing or repeating an event."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, Final, TypeAlias
from weakref import WeakValueDictionary

from etcd3._errors import translating_watch
from etcd3.events import Event, new_event
from etcd3.exceptions import WatchTimedOut
from etcd3.utils import to_bytes
from kvorum.client.blocking.changes import Changes
from kvorum.client.blocking.transport import Transport
from kvorum.client.data import Data
from kvorum.client.plans.keys import View
from kvorum.client.session import Late
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb

log: Final = logging.getLogger(__name__)

Callback: TypeAlias = Callable[[Any], object]
"""Receives each `WatchResponse`, or the exception that has ended the watch."""

_FILTERED: Final[dict[int, int]] = {
    pb.WatchCreateRequest.NOPUT: mvccpb.Event.PUT,
    pb.WatchCreateRequest.NODELETE: mvccpb.Event.DELETE,
}
"""The type of event that each filter omits."""


@dataclass
class WatchResponse:
    """Events that arrived together. A progress notification has none."""

    header: pb.ResponseHeader
    events: list[Event]


class Watch:
    """One watch, on its own connection. One thread may iterate over it, and any may cancel it."""

    def __init__(
        self,
        transport: Transport,
        view: View,
        key: Data,
        *,
        range_end: Data | None = None,
        start_revision: int | None = None,
        progress_notify: bool = False,
        filters: Iterable[int] | None = None,
        prev_kv: bool = False,
    ) -> None:
        try:
            self._omitted = {_FILTERED[one] for one in filters or ()}
        except KeyError as error:
            raise ValueError(f"a filter must be NOPUT or NODELETE, not {error}") from None
        self._progress_notify = progress_notify
        self._until = view.until
        self.is_cancelled = False
        span = to_bytes(key), to_bytes(range_end or b"")
        after = start_revision - 1 if start_revision else None
        self._changes = Changes(transport, view, span, after=after, previous=prev_kv)
        # Not a method of this object: with such a cycle, an abandoned watch would keep its
        # connection until the next garbage collection.
        self._answers: deque[pb.WatchResponse] = deque()
        self._changes.on_answer = self._answers.append
        with translating_watch():
            self._changes.start()

    def __iter__(self) -> Iterator[WatchResponse]:
        try:
            while not self.is_cancelled:
                yield from self._read()
        finally:
            self._changes.stop()

    def _read(self) -> Iterator[WatchResponse]:
        """Wait for responses, even during an outage. Raises WatchTimedOut at the view's
        ``until``."""
        delivered = self._changes.position
        try:
            with translating_watch():
                self._changes.read(self._until)
        except Late:
            raise WatchTimedOut("no event arrived in time") from None
        except RuntimeError:
            if not self.is_cancelled:  # otherwise, the client was closed during a reconnect
                raise
        while self._answers and not self.is_cancelled:
            answer = self._answers.popleft()
            events = [
                new_event(event)
                for event in answer.events
                # A member that lags behind may send events from before the watch started.
                if event.kv.mod_revision > delivered and event.type not in self._omitted
            ]
            if events or (self._progress_notify and not answer.events):
                yield WatchResponse(answer.header, events)

    def cancel(self) -> None:
        """Stop the watch. A loop over it ends without an error."""
        self.is_cancelled = True
        self._changes.close()


class Watcher:
    """The watches of one client."""

    def __init__(self, transport: Transport, view: View) -> None:
        self._transport = transport
        self._view = view
        self._ids = count()
        self._watches: WeakValueDictionary[int, Watch] = WeakValueDictionary()
        self._registering = threading.Lock()
        self._calling = threading.Lock()
        """Held during each callback. python-etcd3 runs all callbacks of a client in one thread, so
        programs rely on them not overlapping."""

    def start(self, key: Data, until: float | None = None, **options: Any) -> tuple[int, Watch]:
        """Create a watch and return it with its ID. It times out at the time ``until`` of the
        monotonic clock."""
        watch = Watch(self._transport, self._view.changed(until=until), key, **options)
        with self._registering:
            watch_id = next(self._ids)
            self._watches[watch_id] = watch
        return watch_id, watch

    def add_callback(self, key: Data, callback: Callback, **options: Any) -> int:
        """Create a watch with a thread that calls ``callback``. Return the watch's ID."""
        watch_id, watch = self.start(key, **options)
        name = f"etcd3 watch {watch_id}"
        threading.Thread(target=self._serve, args=(watch, callback), name=name, daemon=True).start()
        return watch_id

    def _serve(self, watch: Watch, callback: Callback) -> None:
        try:
            for response in watch:
                self._call(watch, callback, response)
        except Exception as error:
            self._call(watch, callback, error)

    def _call(self, watch: Watch, callback: Callback, news: WatchResponse | Exception) -> None:
        with self._calling:
            try:
                if not watch.is_cancelled:
                    callback(news)
            except Exception:
                log.exception("a watch callback failed")

    def cancel(self, watch_id: int) -> None:
        """Stop a watch, if it still exists."""
        if watch := self._watches.get(watch_id):
            watch.cancel()

    def close(self) -> None:
        """Stop all watches."""
        with self._registering:
            watches = list(self._watches.values())
        for watch in watches:
            watch.cancel()
