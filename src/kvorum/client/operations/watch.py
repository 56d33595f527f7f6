"""Interprets watch responses, for both the async and the blocking client."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final, TypeAlias, TypeVar

from kvorum.client.errors import (
    INVALID_TOKEN_MESSAGES,
    AccessDenied,
    Compacted,
    InvalidRequest,
    Unavailable,
)
from kvorum.client.namespace import RequestRange
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.results import WatchEvent
from kvorum.client.rpc_methods import WATCH
from kvorum.client.session import Plan
from kvorum.client.validation import INT64_MAX, check_int
from kvorum.common.errors import MemoryBudgetExhausted
from kvorum.pb import etcdserverpb as pb

T = TypeVar("T")

PROGRESS_MARKER: Final[Any] = object()
"""Takes the place of an item when only the position has changed."""
WatchBatch: TypeAlias = list[tuple[T, int]]
"""Items, each with the position that a reader has reached after it."""
PROGRESS_REQUEST: Final = pb.WatchRequest(
    progress_request=pb.WatchProgressRequest()
).SerializeToString()
_MAX_TOKEN_ATTEMPTS: Final = 3
"""How many tokens in a row may be refused."""
_REASON_PREFIX: Final = "desc = "
"""Precedes the actual message where etcd sends its gRPC status as text."""


class NextWatchAction(Enum):
    """What to do after a response that has nothing for the reader."""

    READ = "read the next response"
    REQUEST_PROGRESS = "send PROGRESS_REQUEST first"
    RECONNECT = "the call has ended: open another one"


class WatchPositionTracker:
    """Tracks which changes to a key range have been received: those after a revision, or, if
    ``after`` is None, those from now on."""

    def __init__(
        self,
        view: SessionWithOptions,
        key_range: RequestRange,
        *,
        after: int | None = None,
        previous: bool = False,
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
        self._progress_unconfirmed = False

    @property
    def position(self) -> int:
        """The last revision that the next call would skip."""
        return self._next_revision - 1

    def rewind(self, position: int) -> None:
        """Make the next call start after this position."""
        self._next_revision = position + 1
        self._progress_unconfirmed = False

    def open_call(self) -> Plan[Any]:
        """Start a call that continues where the last one ended."""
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
        session = self._view.session
        request = pb.WatchRequest(create_request=create)
        for _ in range(_MAX_TOKEN_ATTEMPTS):
            call, response = yield from session.open_stream(
                WATCH, request, self._view.timeout, deadline=self._view.deadline
            )
            if not response.canceled:
                break
            # etcd refuses a watch in its first response, but leaves the call open.
            call.cancel()
            self._handle_cancel(response)
        else:
            raise AccessDenied(response.cancel_reason)
        if not self._next_revision:
            # A member that is behind the newest revision seen by this client would start too early.
            self.received_revision = max(response.header.revision, session.revision)
            self._next_revision = self.received_revision + 1
        return call

    def handle_response(self, raw: bytes) -> WatchBatch[WatchEvent] | NextWatchAction:
        """Return the items in a response, or what to do next if there are none."""
        response = pb.WatchResponse.FromString(raw)
        if self.on_response is not None and not (response.created or response.canceled):
            self.on_response(response)
        if response.canceled:
            self._handle_cancel(response)
            return NextWatchAction.RECONNECT
        if response.events:
            self._progress_unconfirmed = False
            # Without new events, all of them had arrived before.
            return self._decode_events(response) or NextWatchAction.READ
        if response.created:
            return NextWatchAction.READ
        if response.watch_id < 0 and not self._progress_unconfirmed:
            # Up to etcd 3.5.7, such a response may overtake changes that are still in flight. They
            # arrive before a second one.
            self._progress_unconfirmed = True
            return NextWatchAction.REQUEST_PROGRESS
        self._progress_unconfirmed = False
        return self._handle_progress(response)

    def _handle_cancel(self, response: pb.WatchResponse) -> None:
        """Handle the server's cancellation of the watch. Returns only if another attempt may
        succeed."""
        reason = response.cancel_reason.rpartition(_REASON_PREFIX)[2]
        session = self._view.session
        if reason in INVALID_TOKEN_MESSAGES and session.settings.user:
            session.invalidate_token()
            return
        if self.on_response is not None:
            self.on_response(response)
        if response.compact_revision:
            message = "etcdserver: mvcc: required revision has been compacted"
            raise Compacted(message, "OUT_OF_RANGE", response.compact_revision)
        if "permission denied" in reason or reason in INVALID_TOKEN_MESSAGES:
            raise AccessDenied(reason, "PERMISSION_DENIED")
        if reason == MemoryBudgetExhausted.message:
            raise Unavailable(reason, "RESOURCE_EXHAUSTED")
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
            self.received_revision = max(self.received_revision, last_revision)
            self._view.session.record_revision(last_revision)
        return batch

    def _handle_progress(self, response: pb.WatchResponse) -> WatchBatch[Any]:
        """Handle a notice that nothing has changed up to a revision. Responses to
        `request_progress` have no watch ID, and do not change the position: see
        `handle_response`."""
        revision = response.header.revision
        self.received_revision = max(self.received_revision, revision)
        if response.watch_id >= 0 and revision >= self._next_revision:
            self._next_revision = revision + 1
        return [(PROGRESS_MARKER, self._next_revision - 1)]
