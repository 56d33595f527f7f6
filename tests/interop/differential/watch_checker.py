"""Track watch streams on the client side, and check that each watch receives the right events.

A separate watch on all keys records the member's full history, and the expected events of every
other watch are derived from that history. A test therefore has to wait only until the expected
events have arrived. Missing, duplicate and unexpected events are detected on each server
separately, before the two servers are compared.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import Any

from harness.grpc_client import WATCH_PATH, GrpcClient, RpcResult
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb

WAIT_SECONDS = 15.0


class WatchViolationError(AssertionError):
    """A watch violated a guarantee that every etcd release provides."""


@dataclass(slots=True)
class HistoryEvent:
    """An event in the full history, with only the fields needed to match it against watches."""

    revision: int
    key: bytes
    deleted: bool


@dataclass(slots=True)
class WatchState:
    """A watch's create request and everything that the watch has received."""

    request: Any
    created: Any
    compacted_at: int  # the member's compact revision when the watch was created
    events: list[bytes] = field(default_factory=list)
    received: int = 0
    last_revision: int = 0
    closed: tuple[int, str] | None = None
    expected: int = 0
    scanned: int = 0
    fragment_open: bool = False
    progress_revision: int = 0  # all later events must have a higher revision
    stream_closed: bool = False

    @property
    def start_revision(self) -> int:
        return self.request.start_revision or self.created.header.revision + 1

    @property
    def is_rejected(self) -> bool:
        return bool(self.created.canceled)

    @property
    def starts_before_compaction(self) -> bool:
        """Whether the start revision had already been compacted. If so, the server must cancel the
        watch."""
        return 0 < self.request.start_revision < self.compacted_at

    def expects_event(self, event: HistoryEvent) -> bool:
        filters = self.request.filters
        excluding_filter = (
            pb.WatchCreateRequest.NODELETE if event.deleted else pb.WatchCreateRequest.NOPUT
        )
        return (
            event.revision >= self.start_revision
            and excluding_filter not in filters
            and is_key_in_range(event.key, self.request.key or b"\0", self.request.range_end)
        )

    def record_response(self, response: Any) -> None:
        if response.compact_revision or response.canceled:
            self.closed = (response.compact_revision, response.cancel_reason)
            return
        for event in response.events:
            self._record_event(event)
        self._check_response_revisions(response)

    def _record_event(self, event: Any) -> None:
        revision = event.kv.mod_revision
        if revision < self.last_revision:
            raise WatchViolationError(
                f"event at revision {revision} after {self.last_revision}: {event}"
            )
        if revision <= self.progress_revision:
            raise WatchViolationError(
                f"event at revision {revision} after progress at {self.progress_revision}: {event}"
            )
        self.events.append(event.SerializeToString(deterministic=True))
        self.received += 1

    def _check_response_revisions(self, response: Any) -> None:
        """Check the revisions in a watch response.

        The events of one revision may span several responses only if those responses are fragments.
        No event may have a higher revision than the response header.
        """
        if not response.events:
            return
        first = response.events[0].kv.mod_revision
        last = response.events[-1].kv.mod_revision
        if first == self.last_revision and not self.fragment_open:
            raise WatchViolationError(f"revision {first} was split across two responses")
        if last > response.header.revision:
            raise WatchViolationError(
                f"event at {last} exceeds header revision {response.header.revision}"
            )
        self.last_revision = max(self.last_revision, last)
        self.fragment_open = response.fragment

    def update_expected_count(self, history: list[HistoryEvent]) -> None:
        """Scan the new events in ``history``, and increase ``expected`` by the number that match
        this watch."""
        if self.starts_before_compaction or self.is_rejected or self.closed is not None:
            return
        for position in range(self.scanned, len(history)):
            self.expected += self.expects_event(history[position])
        self.scanned = len(history)

    def is_terminated(self) -> bool:
        return self.is_rejected or self.stream_closed or self.closed is not None

    def is_caught_up(self) -> bool:
        if self.is_terminated():
            return True
        return not self.starts_before_compaction and self.received >= self.expected


def is_key_in_range(key: bytes, start: bytes, end: bytes) -> bool:
    if not end:
        return key == start
    return key >= start if end == b"\0" else start <= key < end


class WatchSession:
    """A watch stream, with a list of its watches in the order in which they were created."""

    def __init__(self, client: GrpcClient) -> None:
        self.changed = threading.Condition()
        self.records: list[WatchState] = []
        self.by_id: dict[int, WatchState] = {}
        self.replies: list[Any] = []  # responses to create and cancel requests, in order
        self.progress: list[tuple[int, int]] = []
        self.end_status: RpcResult | None = None
        self.fault: str = ""
        self._pending_create: tuple[Any, int] | None = None
        self._stream = client.open_stream(WATCH_PATH)
        self._stream.start(self._on_message, self._on_end)

    def _on_end(self, status: RpcResult) -> None:
        with self.changed:
            self.end_status = status
            self.changed.notify_all()

    def _on_message(self, message: bytes) -> None:
        response = pb.WatchResponse.FromString(message)
        with self.changed:
            try:
                self._dispatch(response)
            except WatchViolationError as error:
                self.fault = self.fault or str(error)
            self.changed.notify_all()

    def _dispatch(self, response: Any) -> None:
        if response.created:
            self._on_created(response)
        elif not response.events and not response.canceled and not response.compact_revision:
            self._on_progress(response)
        elif response.watch_id not in self.by_id:
            raise WatchViolationError(f"response for an unknown watch: {response}")
        else:
            record = self.by_id[response.watch_id]
            by_compaction = response.compact_revision != 0
            if response.canceled and not by_compaction:
                self.replies.append(response)
            if record.closed is None:
                record.record_response(response)

    def _on_progress(self, response: Any) -> None:
        self.progress.append((response.watch_id, response.header.revision))
        if response.watch_id == -1:
            for record in self.by_id.values():
                record.progress_revision = response.header.revision

    def _on_created(self, response: Any) -> None:
        if self._pending_create is None:
            raise WatchViolationError(f"unexpected create response: {response}")
        request, compacted_at = self._pending_create
        self._pending_create = None
        record = WatchState(request, response, compacted_at)
        self.records.append(record)
        self.replies.append(response)
        if not response.canceled:
            self.by_id[response.watch_id] = record

    def create_watch(self, request: Any, compacted_at: int) -> RpcResult:
        """Create a watch. Return the response, or the stream's final status if the stream ends
        first."""
        with self.changed:
            before = len(self.replies)
            self._pending_create = (request.create_request, compacted_at)
            self._stream.send(request.SerializeToString())
            return self._wait_for_reply(before, "create response")

    def cancel_watch(self, request: Any) -> RpcResult:
        with self.changed:
            before = len(self.replies)
            exists = request.cancel_request.watch_id in self.by_id
            self._stream.send(request.SerializeToString())
            if not exists:
                return RpcResult(b"")
            reply = self._wait_for_reply(before, "cancel response")
            self.by_id.pop(request.cancel_request.watch_id)
            return reply

    def _wait_for_reply(self, before: int, description: str) -> RpcResult:
        self.wait_until(
            lambda: len(self.replies) > before or self.end_status is not None, description
        )
        if len(self.replies) > before:
            return RpcResult(self.replies[before].SerializeToString())
        assert self.end_status is not None
        return self.end_status

    def send_raw(self, request: bytes) -> RpcResult:
        """Send malformed bytes and wait for the server to end the stream."""
        with self.changed:
            self._stream.send(request)
            self.wait_until(lambda: self.end_status is not None, "end of the stream")
            self._mark_watches_closed()
            assert self.end_status is not None
            return self.end_status

    def send(self, request: Any) -> None:
        self._stream.send(request.SerializeToString())

    def wait_until(self, condition: Any, description: str) -> None:
        """Wait until ``condition`` returns True, or fail after a timeout. The caller must hold the
        ``changed`` lock."""
        if not self.changed.wait_for(lambda: bool(self.fault) or condition(), WAIT_SECONDS):
            raise WatchViolationError(f"no {description} within {WAIT_SECONDS:g} s")
        if self.fault:
            raise WatchViolationError(self.fault)

    def wait_for_expected_events(
        self, history: list[HistoryEvent], watch_id: int | None = None
    ) -> None:
        """Wait until every watch has received all of its expected events. If ``watch_id`` is given,
        wait only for that watch."""
        with self.changed:
            selected = self.records if watch_id is None else [self.by_id[watch_id]]
            active = [record for record in selected if not record.is_terminated()]
            for record in active:
                record.update_expected_count(history)
            self.wait_until(
                lambda: all(record.is_caught_up() for record in active), "expected watch events"
            )
            for record in active:
                self._check_no_extra_events(record)

    def _check_no_extra_events(self, record: WatchState) -> None:
        if record.closed is None and record.received > record.expected:
            raise WatchViolationError(
                f"{record.received} events instead of {record.expected} for {record.request}"
            )

    def close(self) -> None:
        self._stream.close()
        with self.changed:
            self._mark_watches_closed()

    def _mark_watches_closed(self) -> None:
        for record in self.records:
            record.stream_closed = True
        self.by_id.clear()


class FullHistoryWatchSession(WatchSession):
    """A watch on all keys. It starts after the last event in ``history``, and appends new events to
    that list."""

    def __init__(self, client: GrpcClient, history: list[HistoryEvent]) -> None:
        self.history = history
        start = history[-1].revision + 1 if history else 1
        super().__init__(client)
        create = pb.WatchCreateRequest(
            key=b"\0", range_end=b"\0", start_revision=start, prev_kv=True
        )
        self.create_watch(pb.WatchRequest(create_request=create), 0)

    def _dispatch(self, response: Any) -> None:
        super()._dispatch(response)
        self.history.extend(
            HistoryEvent(event.kv.mod_revision, event.kv.key, event.type == mvccpb.Event.DELETE)
            for event in response.events
        )

    def wait_for_revision(self, revision: int) -> None:
        def has_revision() -> bool:
            return bool(self.history) and self.history[-1].revision >= revision

        with self.changed:
            if revision > 1:
                self.wait_until(has_revision, f"event at revision {revision}")
