"""Drops messages to other members that a later message makes redundant.

In one turn, Raft may send several messages to the same member: it acknowledges every append, and
announces every new commit index. Only the last of these matters, and Raft tolerates lost messages,
so the others are not sent. On a busy leader, this saves every second message.

In addition, an idle leader briefly delays a new commit index, and a follower does not repeat its
last acknowledgement: see `Outbox`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from kvorum.common.types import Index, MemberID, Term
from kvorum.member.raft.types import Message, MsgType

NEWS_SECONDS: Final = 0.002
"""Seconds that a new commit index waits for entries that would announce it as well."""
ASKED_SECONDS: Final = 1.0
"""Seconds after a member has forwarded a request during which it receives new commit indexes
immediately, because a client is waiting until that member has applied its request."""

_CONDENSED: Final = frozenset({MsgType.APP, MsgType.APP_RESP, MsgType.HEARTBEAT})


class Outbox:
    """Passes Raft's messages to ``deliver``.

    When a client's only put is committed, the followers must learn the new commit index. The next
    append also contains it, and follows soon if the client sends one put after another. So a
    message that contains only a new commit index waits for `NEWS_SECONDS`. In such a case, this
    saves each follower one message, one response and two turns of its event loop, and the leader
    twice as much.

    A follower responds to such a message by repeating its last acknowledgement. That would only
    wake the leader and delay the follower's own client, so it is dropped. If the first
    acknowledgement was lost, the leader asks again after the next heartbeat, and gets a response.
    """

    def __init__(
        self, deliver: Callable[[list[Message]], None], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._deliver = deliver
        self._loop = loop
        self._news: dict[MemberID, tuple[float, Message]] = {}
        """For each member, the message that is held back, and the loop time at which that
        started."""
        self._asked: dict[MemberID, float] = {}
        """The loop time at which each member last forwarded a request."""
        self._timer: asyncio.TimerHandle | None = None
        self._acknowledged: tuple[MemberID, Term, Index] | None = None
        """The last acknowledgement sent since the last response to a heartbeat."""

    def send(self, messages: Sequence[Message]) -> None:
        """Send the messages, except those that are redundant or can wait."""
        news = self._news
        out: list[Message] = []
        for message in condense(messages):
            if message.type is MsgType.APP:
                if _is_news(message) and not self._is_awaited(message.to):
                    self._keep_back(message)
                    continue
                kept = news.pop(message.to, None)
                # These entries usually carry the newer commit index as well.
                if kept is not None and not _covers(message, kept[1]):
                    out.append(kept[1])
            elif message.type is MsgType.APP_RESP and not message.reject:
                acknowledged = (message.to, message.term, message.index)
                if acknowledged == self._acknowledged:
                    continue
                self._acknowledged = acknowledged
            elif message.type is MsgType.HEARTBEAT_RESP:
                self._acknowledged = None
            out.append(message)
        if self._timer is not None and not news:
            self.stop()  # nothing is held back, so there is no reason to wake an idle member
        if out:
            self._deliver(out)

    def asked(self, member: MemberID) -> None:
        """Record that a member has forwarded a client's request. From now on, it receives new
        commit indexes immediately."""
        self._asked[member] = self._loop.time()
        kept = self._news.pop(member, None)
        if kept is not None:
            self._deliver([kept[1]])

    def stop(self) -> None:
        """Cancel the timer. Messages that are held back are sent with later ones, or never."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _is_awaited(self, member: MemberID) -> bool:
        """Whether a client may be waiting for this member to apply a request."""
        asked = self._asked.get(member)
        return asked is not None and self._loop.time() - asked < ASKED_SECONDS

    def _keep_back(self, message: Message) -> None:
        """Hold a message back. It replaces an older one, but is sent when the older one was due."""
        before = self._news.get(message.to)
        since = self._loop.time() if before is None else before[0]
        self._news[message.to] = (since, message)
        if self._timer is None:
            self._timer = self._loop.call_later(NEWS_SECONDS, self._tell)

    def _tell(self) -> None:
        """Send the messages that have been held back long enough."""
        self._timer = None
        now = self._loop.time()
        due = [member for member, (since, _) in self._news.items() if since + NEWS_SECONDS <= now]
        if due:
            self._deliver([self._news.pop(member)[1] for member in due])
        if self._news:
            oldest = min(since for since, _ in self._news.values())
            self._timer = self._loop.call_at(oldest + NEWS_SECONDS, self._tell)


def _is_news(message: Message) -> bool:
    """Whether an append contains only a new commit index, for a member that already has all entries
    up to it."""
    return not message.entries and message.commit <= message.index


def condense(messages: Sequence[Message]) -> list[Message]:
    """Return the messages in order, without those that a later message to the same member
    covers."""
    # In most turns, no member receives two messages.
    if len(messages) == 1 or len({message.to for message in messages}) == len(messages):
        return list(messages)
    kept: list[Message] = []
    last: dict[tuple[MemberID, MsgType], Message] = {}
    # Iterate from the end, so that the last message of each kind comes first.
    for message in reversed(messages):
        kind = message.type
        if kind in _CONDENSED:
            place = (message.to, kind)
            later = last.get(place)
            if later is not None and _covers(later, message):
                continue
            last[place] = message
        kept.append(message)
    kept.reverse()
    return kept


def _covers(later: Message, earlier: Message) -> bool:
    """Whether ``earlier`` is redundant because ``later`` is sent. Both have the same type and
    receiver."""
    if later.term != earlier.term:
        # A new term changes the meaning of every message.
        return False
    if earlier.type is MsgType.APP:
        # Without entries, the earlier append only announced a commit index, which never decreases.
        return not earlier.entries and later.index >= earlier.index
    if earlier.type is MsgType.APP_RESP:
        # A member that has the log up to an index also has everything before it. A rejection
        # requests older entries, so it must arrive.
        return not (earlier.reject or later.reject) and later.index >= earlier.index
    # A heartbeat carries the number of the newest read index request. The response to it confirms
    # all older ones.
    return True
