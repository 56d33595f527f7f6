"""Drops messages to other members that a later message makes redundant.

In one event loop iteration, Raft may send several messages to the same member: it acknowledges
every append, and announces every new commit index. Only the last of these matters, and Raft
tolerates lost messages, so the others are not sent. On a busy leader, this halves the number of
messages.

In addition, an idle leader briefly delays a new commit index, and a follower does not repeat its
last acknowledgement: see `RaftOutbox`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.types import Message, MsgType

COMMIT_UPDATE_DELAY_SECONDS: Final = 0.002
"""Seconds that a new commit index waits for entries that would announce it as well."""
NO_DELAY_WINDOW_SECONDS: Final = 1.0
"""Seconds after a member has forwarded a request during which it receives new commit indexes
immediately, because a client is waiting until that member has applied its request."""

_COALESCED_TYPES: Final = frozenset({MsgType.APP, MsgType.APP_RESP, MsgType.HEARTBEAT})


class RaftOutbox:
    """Passes Raft's messages to ``deliver``.

    When a client's only put is committed, the followers must learn the new commit index. The next
    append also contains it, and follows soon if the client sends one put after another. So a
    message that contains only a new commit index waits for `COMMIT_UPDATE_DELAY_SECONDS`. In such a
    case, this saves each follower one message, one response and two event loop iterations, and the
    leader twice as much.

    A follower responds to such a message by repeating its last acknowledgement. That would only
    wake the leader and delay the follower's own client, so it is dropped. If the first
    acknowledgement was lost, the leader retries after the next heartbeat, and gets a response.
    """

    def __init__(
        self, deliver: Callable[[list[Message]], None], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._deliver = deliver
        self._loop = loop
        self._delayed: dict[MemberID, tuple[float, Message]] = {}
        """For each member, the message that is held back, and the loop time at which that
        started."""
        self._last_forwarded_at: dict[MemberID, float] = {}
        """The loop time at which each member last forwarded a request."""
        self._timer: asyncio.TimerHandle | None = None
        self._last_ack: tuple[MemberID, Term, Index] | None = None
        """The last acknowledgement sent since the last response to a heartbeat."""
        self._read_responses: dict[MemberID, Message] = {}

    def send(self, messages: Sequence[Message]) -> None:
        """Send the messages, except those that are redundant or can wait."""
        delayed = self._delayed
        outgoing: list[Message] = []
        for message in drop_redundant_messages(messages):
            if message.type is MsgType.APP:
                if _is_commit_only_append(message) and not self._has_waiting_client(message.to):
                    self._delay_message(message)
                    continue
                pending = delayed.pop(message.to, None)
                # These entries usually carry the newer commit index as well.
                if pending is not None and not _supersedes_message(message, pending[1]):
                    outgoing.append(pending[1])
            elif message.type is MsgType.APP_RESP and not message.reject:
                ack = (message.to, message.term, message.index)
                # Index 0 tells a stale leader about a newer term. It replaces the response to a
                # heartbeat, so nothing else would allow it to be repeated.
                if ack == self._last_ack and message.index:
                    continue
                self._last_ack = ack
            elif message.type is MsgType.HEARTBEAT_RESP:
                self._last_ack = None
            outgoing.append(message)
        if self._timer is not None and not delayed:
            self.stop()  # nothing is held back, so there is no reason to wake an idle member
        if outgoing:
            self._deliver(outgoing)

    def hold_read_responses(self, messages: list[Message]) -> list[Message]:
        """Keep the read indexes among ``messages`` until `release_read_responses`, and return the
        other messages. A member only needs the response to its newest request."""
        others: list[Message] = []
        for message in messages:
            if message.type is MsgType.READ_INDEX_RESP:
                self._read_responses[message.to] = message
            else:
                others.append(message)
        return others

    def release_read_responses(self) -> None:
        if self._read_responses:
            held, self._read_responses = self._read_responses, {}
            self._deliver(list(held.values()))

    def record_forwarded_request(self, member: MemberID) -> None:
        """Record that a member has forwarded a client's request. From now on, it receives new
        commit indexes immediately."""
        self._last_forwarded_at[member] = self._loop.time()
        pending = self._delayed.pop(member, None)
        if pending is not None:
            self._deliver([pending[1]])

    def stop(self) -> None:
        """Cancel the timer. Messages that are held back are sent with later ones, or never."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _has_waiting_client(self, member: MemberID) -> bool:
        """Whether a client may be waiting for this member to apply a request."""
        forwarded_at = self._last_forwarded_at.get(member)
        return (
            forwarded_at is not None and self._loop.time() - forwarded_at < NO_DELAY_WINDOW_SECONDS
        )

    def _delay_message(self, message: Message) -> None:
        """Hold a message back. It replaces an older one, but is sent when the older one was due."""
        previous = self._delayed.get(message.to)
        since = self._loop.time() if previous is None else previous[0]
        self._delayed[message.to] = (since, message)
        if self._timer is None:
            self._timer = self._loop.call_later(
                COMMIT_UPDATE_DELAY_SECONDS, self._send_due_messages
            )

    def _send_due_messages(self) -> None:
        """Send the messages that have been held back long enough."""
        self._timer = None
        now = self._loop.time()
        due = [
            member
            for member, (since, _) in self._delayed.items()
            if since + COMMIT_UPDATE_DELAY_SECONDS <= now
        ]
        if due:
            self._deliver([self._delayed.pop(member)[1] for member in due])
        if self._delayed:
            oldest = min(since for since, _ in self._delayed.values())
            self._timer = self._loop.call_at(
                oldest + COMMIT_UPDATE_DELAY_SECONDS, self._send_due_messages
            )


def _is_commit_only_append(message: Message) -> bool:
    """Whether an append contains only a new commit index, for a member that already has all entries
    up to it."""
    return not message.entries and message.commit <= message.index


def drop_redundant_messages(messages: Sequence[Message]) -> list[Message]:
    """Return the messages in order, without those that a later message to the same member
    supersedes."""
    # Usually, no member receives two messages.
    if len(messages) == 1 or len({message.to for message in messages}) == len(messages):
        return list(messages)
    result: list[Message] = []
    last: dict[tuple[MemberID, MsgType], Message] = {}
    # Iterate from the end, so that the last message of each kind comes first.
    for message in reversed(messages):
        kind = message.type
        if kind in _COALESCED_TYPES:
            key = (message.to, kind)
            later = last.get(key)
            if later is not None and _supersedes_message(later, message):
                continue
            last[key] = message
        result.append(message)
    result.reverse()
    return result


def _supersedes_message(later: Message, earlier: Message) -> bool:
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
