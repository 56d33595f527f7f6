"""Interprets the responses to a watch, for both forms of the client."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final, TypeAlias, TypeVar

from kvorum.client.arguments import HIGHEST, whole
from kvorum.client.data import Change
from kvorum.client.errors import NO_TOKEN, Compacted, Denied, Refused
from kvorum.client.methods import WATCH
from kvorum.client.plans.keys import View
from kvorum.client.session import Plan
from kvorum.client.spaces import Span
from kvorum.common.pb import etcdserverpb as pb

T = TypeVar("T")

PROGRESS: Final[Any] = object()
"""Takes the place of an item when only the position has changed."""
Batch: TypeAlias = list[tuple[T, int]]
"""Items, each with the position that a reader has reached after it."""
ASK_PROGRESS: Final = pb.WatchRequest(
    progress_request=pb.WatchProgressRequest()
).SerializeToString()
_TOKENS: Final = 3
"""How many tokens in a row may be refused."""
_REASON: Final = "desc = "
"""Precedes the actual message where etcd sends its gRPC status as text."""


class Then(Enum):
    """What to do after a response that has nothing for the reader."""

    READ = "read the next response"
    ASK = "send ASK_PROGRESS first"
    OPEN = "the call has ended: open another one"


class Following:
    """How much is known of the changes of a range of keys: those after a revision, or, if ``after``
    is None, those from now on."""

    def __init__(
        self, view: View, span: Span, *, after: int | None = None, previous: bool = False
    ) -> None:
        # The next revision must also be a valid number for etcd.
        self.known = 0 if after is None else whole("after", after, most=HIGHEST - 1)
        """All changes up to this revision have arrived."""
        self.on_answer: Callable[[pb.WatchResponse], object] | None = None
        """Called with each raw response, for callers that need more than the changes."""
        self._view = view
        self._span = span
        self._next = 0 if after is None else self.known + 1
        self._previous = previous
        self._claimed = False

    @property
    def position(self) -> int:
        """The last revision that the next call would skip."""
        return self._next - 1

    def go_back(self, position: int) -> None:
        """Have the next call start after this position."""
        self._next = position + 1
        self._claimed = False

    def opening(self) -> Plan[Any]:
        """Start a call that continues where the last one ended."""
        create = pb.WatchCreateRequest(
            key=self._span[0],
            range_end=self._span[1],
            start_revision=self._next,
            prev_kv=self._previous,
            # If nothing changes, the server then reports its current revision. Otherwise, after a
            # failure, a watch of keys that are never written would continue from an old revision,
            # which may have been compacted.
            progress_notify=True,
        )
        session = self._view.session
        request = pb.WatchRequest(create_request=create)
        for _ in range(_TOKENS):
            call, answer = yield from session.open(
                WATCH, request, self._view.timeout, until=self._view.until
            )
            if not answer.canceled:
                break
            # etcd refuses a watch in its first response, but leaves the call open.
            call.cancel()
            self._end(answer)
        else:
            raise Denied(answer.cancel_reason)
        if not self._next:
            # A member that is behind the newest revision seen by this client would start too early.
            self.known = max(answer.header.revision, session.revision)
            self._next = self.known + 1
        return call

    def take(self, raw: bytes) -> Batch[Change] | Then:
        """Return the items in a response, or what to do next if there are none."""
        answer = pb.WatchResponse.FromString(raw)
        if self.on_answer is not None and not (answer.created or answer.canceled):
            self.on_answer(answer)
        if answer.canceled:
            self._end(answer)
            return Then.OPEN
        if answer.events:
            self._claimed = False
            return self._changes(answer) or Then.READ  # all of them had arrived before
        if answer.created:
            return Then.READ
        if answer.watch_id < 0 and not self._claimed:
            # Up to etcd 3.5.7, such a response may overtake changes that are still in flight. They
            # arrive before a second one.
            self._claimed = True
            return Then.ASK
        self._claimed = False
        return self._progress(answer)

    def _end(self, answer: pb.WatchResponse) -> None:
        """Handle the end of the watch by the server. Returns only if another attempt may
        succeed."""
        reason = answer.cancel_reason.rpartition(_REASON)[2]
        session = self._view.session
        if reason in NO_TOKEN and session.settings.user:
            session.forget_token()
            return
        if self.on_answer is not None:
            self.on_answer(answer)
        if answer.compact_revision:
            text = "etcdserver: mvcc: required revision has been compacted"
            raise Compacted(text, "OUT_OF_RANGE", answer.compact_revision)
        if "permission denied" in reason or reason in NO_TOKEN:
            raise Denied(reason, "PERMISSION_DENIED")
        raise Refused(reason or "the server ended the watch")

    def _changes(self, answer: pb.WatchResponse) -> Batch[Change]:
        entry = self._view.entry
        name = self._view.space.name
        begin = self._next
        previous = self._previous
        batch: Batch[Change] = []
        reached = 0
        for event in answer.events:
            pair = event.kv
            revision = pair.mod_revision
            if revision < begin:
                continue  # this member is behind the previous one
            before = entry(event.prev_kv) if previous and event.HasField("prev_kv") else None
            if event.type:
                change = Change(name(pair.key), revision, None, before)
            else:
                now = entry(pair)
                change = Change(now.key, revision, now, before)
            # A revision is reached with its last change. A reader who stops before that, and later
            # continues from the saved position, receives all changes of the revision again.
            if batch and revision == reached:
                batch[-1] = (batch[-1][0], revision - 1)
            reached = revision
            batch.append((change, revision))
        if batch:
            self._next = reached + 1
            self.known = max(self.known, reached)
            self._view.session.saw(reached)
        return batch

    def _progress(self, answer: pb.WatchResponse) -> Batch[Any]:
        """Handle a notice that nothing has changed up to a revision. Responses to `ask_progress`
        have no watch ID, and do not change the position: see `take`."""
        revision = answer.header.revision
        self.known = max(self.known, revision)
        if answer.watch_id >= 0 and revision >= self._next:
            self._next = revision + 1
        return [(PROGRESS, self._next - 1)]
