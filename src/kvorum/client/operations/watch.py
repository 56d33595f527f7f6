"""Interprets watch responses, for both the async and the blocking client."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from time import monotonic
from typing import Any, Final, TypeAlias, TypeVar

from kvorum._common.errors import MemoryBudgetExhausted
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import (
    INVALID_TOKEN_MESSAGES,
    RESTORED_MESSAGE,
    AccessDenied,
    Compacted,
    InvalidRequest,
    Restored,
    Unavailable,
    is_transient,
    to_client_error,
)
from kvorum.client.namespace import RequestRange
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan, RpcAttemptStep
from kvorum.client.results import WatchEvent
from kvorum.client.retries import MIN_ATTEMPT_SECONDS
from kvorum.client.rpc_methods import STATUS, WATCH
from kvorum.client.session import OpenStream
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS
from kvorum.client.timeline import Timeline
from kvorum.client.validation import INT64_MAX, check_int

T = TypeVar("T")

PROGRESS_MARKER: Final[Any] = object()
"""Takes the place of an item when only the position has changed."""
WatchBatch: TypeAlias = list[tuple[T, int]]
"""Items, each with the position that a reader has reached after it."""
PROGRESS_REQUEST: Final = pb.WatchRequest(
    progress_request=pb.WatchProgressRequest()
).SerializeToString()
PROGRESS_INTERVAL_SECONDS: Final = 5.0
"""How often a watch without changes asks how far it has come."""
_MAX_TOKEN_ATTEMPTS: Final = 3
"""How many tokens in a row may be refused."""
_DENIED_MESSAGE: Final = "etcdserver: permission denied"
_REASON_PREFIX: Final = "desc = "
"""Precedes the actual message where etcd sends its gRPC status as text."""


class NextWatchAction(Enum):
    """What to do after a response that has nothing for the reader."""

    READ = "read the next response"
    REQUEST_PROGRESS = "send PROGRESS_REQUEST first"
    RECONNECT = "the call has ended: open another one"


class WatchPositionTracker:
    """Tracks which changes to a key range have been received: those after a revision, or, if
    ``after`` is None, those from now on. If ``after`` comes from an earlier response, pass the
    ``timeline`` in which its request was sent."""

    def __init__(
        self,
        view: SessionWithOptions,
        key_range: RequestRange,
        *,
        after: int | None = None,
        previous: bool = False,
        timeline: Timeline | None = None,
    ) -> None:
        # The next revision must also be a valid number for etcd.
        self.received_revision = (
            0 if after is None else check_int("after", after, maximum=INT64_MAX - 1)
        )
        """All changes up to this revision have arrived."""
        self.on_response: Callable[[pb.WatchResponse], object] | None = None
        """Called with each raw response, for callers that need more than the changes."""
        self._view = view
        self._key_range = key_range
        self._next_revision = 0 if after is None else self.received_revision + 1
        self._prev_kv = previous
        self._timeline = timeline
        self._stream: OpenStream[pb.WatchResponse]
        self._last_response_at = 0.0
        self._progress_due_at = 0.0
        self._is_progress_requested = False
        """Whether the caller has asked for progress, so that `on_response` should see it."""
        self._progress_unconfirmed = False

    @property
    def position(self) -> int:
        """The last revision that the next call would skip."""
        return self._next_revision - 1

    def rewind(self, position: int) -> None:
        """Make the next call start after this position."""
        self._next_revision = position + 1
        self._progress_unconfirmed = False

    def check_not_restored(self) -> None:
        if self._timeline is not None and self._timeline.has_ended:
            raise Restored(RESTORED_MESSAGE)

    def open_call(self, deadline: float | None = None) -> Plan[Any]:
        """Start a call that continues where the last one ended."""
        view = self._view.replace(
            deadline=deadline, ends_at=monotonic() + self._view.get_request_timeout()
        )
        timeline = view.session.timeline
        known_revision = timeline.revision
        self._stream = stream = yield from self._create_watch(view)
        revision = stream.response.header.revision
        try:
            is_position_lost = revision < self.position <= timeline.lost_revision
            if revision < known_revision or is_position_lost:
                # Either this member is behind, or the store was restored.
                revision = yield from view.fetch_revision(self._key_range[0])
                timeline = view.session.timeline
                if revision < self.position <= timeline.lost_revision:
                    raise Restored(RESTORED_MESSAGE)
        except BaseException:
            stream.call.cancel()
            raise
        self._timeline = self._timeline or timeline
        if not self._next_revision:
            self.received_revision = revision
            self._next_revision = revision + 1
        # etcd's proxy may report the start revision, although the store has not reached it.
        if revision != self._next_revision:
            timeline.record(revision)
        self._progress_unconfirmed = False
        self._last_response_at = monotonic()
        self._progress_due_at = self._last_response_at + PROGRESS_INTERVAL_SECONDS
        return stream.call

    def _create_watch(self, view: SessionWithOptions) -> Plan[OpenStream[pb.WatchResponse]]:
        create = pb.WatchCreateRequest(
            key=self._key_range[0],
            range_end=self._key_range[1],
            start_revision=self._next_revision,
            prev_kv=self._prev_kv,
            # If nothing changes, the server then reports its current revision. Otherwise, after a
            # failure, a watch of keys that are never written would continue from an old revision,
            # which may have been compacted.
            progress_notify=True,
        )
        request = pb.WatchRequest(create_request=create)
        for attempt in range(_MAX_TOKEN_ATTEMPTS):
            stream = yield from view.session.open_stream(
                WATCH, request, view.get_request_timeout(), deadline=view.deadline
            )
            if not stream.response.canceled:
                return stream
            # etcd refuses a watch in its first response, but leaves the call open.
            stream.call.cancel()
            reason = _get_cancel_reason(stream.response)
            if reason == MemoryBudgetExhausted.message:
                raise Unavailable(reason, "RESOURCE_EXHAUSTED")
            if "permission denied" in reason and stream.token.is_renewable and not attempt:
                # Early releases of etcd 3.5 also say this about a token that has expired.
                yield from self._refresh_token(view)
            else:
                self._handle_cancel(stream.response, stream)
        raise Unavailable(f"the server keeps refusing new tokens: {reason}", "UNAVAILABLE")

    def _refresh_token(self, view: SessionWithOptions) -> Plan[None]:
        """Make a read, which logs in again only if that is necessary."""
        with suppress(AccessDenied):
            yield from view.fetch_revision(self._key_range[0])

    def handle_failure(self, error: RpcError) -> None:
        """Handle the end of the call. Returns only if another attempt may succeed."""
        _, _, endpoint, token = self._stream
        if error.message in INVALID_TOKEN_MESSAGES and token.is_renewable:
            token.invalidate()
        elif not is_transient(error):
            raise to_client_error(error) from None
        # A server that has merely closed the connection costs the next call no time.
        elif endpoint.record_failure(error, self._last_response_at) and "keepalive" in str(error):
            self._view.session.fail_over(endpoint)

    def handle_response(self, raw: bytes) -> WatchBatch[WatchEvent] | NextWatchAction:
        """Return the items in a response, or what to do next if there are none."""
        response = pb.WatchResponse.FromString(raw)
        self._last_response_at = monotonic()
        if response.canceled:
            self._handle_cancel(response, self._stream)
            return NextWatchAction.RECONNECT
        if response.created:
            return NextWatchAction.READ
        if self.on_response is not None and (response.watch_id >= 0 or self._is_progress_requested):
            self.on_response(response)
        if not response.events:
            return self._handle_progress(response)
        self._progress_unconfirmed = False
        self._progress_due_at = self._last_response_at + PROGRESS_INTERVAL_SECONDS
        # Without new events, all of them had arrived before.
        return self._decode_events(response) or NextWatchAction.READ

    def _handle_cancel(self, response: pb.WatchResponse, stream: OpenStream[Any]) -> None:
        """Handle the server's cancellation of the watch. Returns only if another attempt may
        succeed."""
        reason = _get_cancel_reason(response)
        if reason in INVALID_TOKEN_MESSAGES and stream.token.is_renewable:
            stream.token.invalidate()
            return
        if reason == MemoryBudgetExhausted.message:
            return
        if self.on_response is not None:
            self.on_response(response)
        if response.compact_revision:
            message = "etcdserver: mvcc: required revision has been compacted"
            raise Compacted(message, "OUT_OF_RANGE", response.compact_revision)
        if "permission denied" in reason or reason in INVALID_TOKEN_MESSAGES:
            raise AccessDenied(reason, "PERMISSION_DENIED")
        raise InvalidRequest(reason or "the server ended the watch")

    def _decode_events(self, response: pb.WatchResponse) -> WatchBatch[WatchEvent]:
        to_entry = self._view.to_entry
        decode_key = self._view.namespace.to_client_key
        start_revision = self._next_revision
        previous = self._prev_kv
        batch: WatchBatch[WatchEvent] = []
        last_revision = 0
        for event in response.events:
            kv = event.kv
            revision = kv.mod_revision
            if revision < start_revision:
                continue  # this member is behind the previous one
            old_entry = to_entry(event.prev_kv) if previous and event.HasField("prev_kv") else None
            if event.type:
                change = WatchEvent(decode_key(kv.key), revision, None, old_entry)
            else:
                new_entry = to_entry(kv)
                change = WatchEvent(new_entry.key, revision, new_entry, old_entry)
            # A revision is reached with its last change. A reader who stops before that, and later
            # continues from the saved position, receives all changes of the revision again.
            if batch and revision == last_revision:
                batch[-1] = (batch[-1][0], revision - 1)
            last_revision = revision
            batch.append((change, revision))
        if batch:
            self._next_revision = last_revision + 1
            self._record_received(last_revision)
        return batch

    def _record_received(self, revision: int) -> None:
        assert self._timeline is not None
        self.received_revision = max(self.received_revision, revision)
        self._timeline.record(revision)

    def _handle_progress(self, response: pb.WatchResponse) -> WatchBatch[Any] | NextWatchAction:
        """Handle a notice that nothing has changed up to a revision. The periodic ones have a watch
        ID, and are always reliable."""
        revision = response.header.revision
        if response.watch_id >= 0 or self._has_reliable_progress():
            self._next_revision = max(self._next_revision, revision + 1)
        elif not self._progress_unconfirmed:
            # It may have overtaken changes that were in flight. They arrive before a second one.
            self._progress_unconfirmed = True
            return NextWatchAction.REQUEST_PROGRESS
        self._progress_unconfirmed = self._is_progress_requested = False
        self._record_received(revision)
        return [(PROGRESS_MARKER, self.position)]

    def _has_reliable_progress(self) -> bool | None:
        stream = self._stream
        return stream.endpoint.reliable_progress.get(stream.response.header.member_id)

    def should_request_progress(self, deadline: float | None = None) -> Plan[bool]:
        """Return whether a progress request would advance the position. This depends on the version
        of the member that serves the watch, which is fetched once."""
        self._progress_due_at = monotonic() + PROGRESS_INTERVAL_SECONDS
        if self._has_reliable_progress() is None:
            endpoint, member_id = self._stream.endpoint, self._stream.response.header.member_id
            timeout = min(self._view.timeout, CONNECT_TIMEOUT_SECONDS)
            if deadline is not None:
                timeout = min(timeout, max(deadline - monotonic(), MIN_ATTEMPT_SECONDS))
            try:
                # Without a token, because this must not cost a login.
                raw = yield RpcAttemptStep(endpoint, STATUS.path, b"", timeout)
            except RpcError as error:
                # Only releases with reliable progress require a user for this request.
                if error.message in INVALID_TOKEN_MESSAGES or error.message == _DENIED_MESSAGE:
                    endpoint.reliable_progress[member_id] = True
            else:
                status = pb.StatusResponse.FromString(raw)
                endpoint.reliable_progress[member_id] = has_reliable_progress(status, member_id)
        return bool(self._has_reliable_progress())


def has_reliable_progress(status: pb.StatusResponse, member_id: int) -> bool:
    """Whether a member sends all earlier changes before it responds to a progress request. etcd
    does from 3.4.31 and 3.5.13 on (etcd#15237 and etcd#17557)."""
    # A load balancer may have asked another member. Its storage version is that of the oldest one.
    text = status.version if status.header.member_id == member_id else status.storageVersion
    version = tuple(map(int, re.findall(r"\d+", text)[:3]))
    return version >= (3, 5, 13) or (3, 4, 31) <= version < (3, 5)


def _get_cancel_reason(response: pb.WatchResponse) -> str:
    return response.cancel_reason.rpartition(_REASON_PREFIX)[2]
