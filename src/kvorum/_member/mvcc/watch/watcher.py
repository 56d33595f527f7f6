"""A watcher, and the state that it shares with the other watchers of its stream."""

from __future__ import annotations

from collections import OrderedDict
from enum import Enum
from typing import TYPE_CHECKING, Final

from kvorum._common import failpoint
from kvorum._member.mvcc.watch.types import WatchID, WatchSink

if TYPE_CHECKING:
    from kvorum._member.mvcc.watch.watcher_group import IdenticalWatcherBucket

WATCHER_OVERHEAD_BYTES: Final = 768
"""The memory used by a watcher that is the only one on its key, excluding the key itself."""


class WatcherSyncState(Enum):
    """Where a watcher is stored. It is always in exactly one place."""

    SYNCED = "in the hub's synced group; has everything up to the hub's revision"
    FUTURE = "in the hub's future; starts above the hub's revision"
    UNSYNCED = "in the hub's unsynced group; reads history from next_rev on"
    BLOCKED = "in its stream's blocked; waits for a writable sink, then reads from next_rev on"
    COMPACTED = "nowhere but under its id; the history that it needs is compacted"
    CLOSED = "nowhere"


class Watcher:
    """One watch.

    ``next_rev`` is the first revision that the watcher has not received. While it is SYNCED,
    ``next_rev`` is not updated, so that a batch does not have to modify every watcher. In this
    state, use the hub's revision plus one instead. ``id_field`` is the encoded watch_id field,
    which is empty for ID 0.

    ``bucket`` is the watcher's position in its `WatcherGroup`. ``progress_queue`` is its position
    in the `ProgressScheduler`, or -1 if it receives no progress notifications.

    Progress notifications are sent to watchers that had no events since the last notification was
    due. ``received_history`` means that the watcher has received history since then
    (``bucket.sent_rev`` covers other events). ``progress_rev`` is the hub's revision at that time.
    """

    def __init__(
        self, stream: BaseWatchStream, id: WatchID, key: bytes, end: bytes | None, *, flags: int
    ) -> None:
        self.stream = stream
        self.id = id
        self.id_field = b""
        self.key = key
        self.end = end
        self.flags = flags
        self.next_rev = 0
        self.state = WatcherSyncState.CLOSED
        self.bucket: IdenticalWatcherBucket | None = None
        # Look up these methods only once, because every event for this watcher needs them.
        self.send = stream.send
        self.writable = stream.writable
        self.progress_queue = -1
        self.received_history = False
        self.progress_rev = 0

    @property
    def memory_bytes(self) -> int:
        """The bytes that the watcher needs."""
        return WATCHER_OVERHEAD_BYTES + len(self.key) + len(self.end or b"")

    @property
    def is_waiting_for_client(self) -> bool:
        return self.state is WatcherSyncState.BLOCKED and not self.stream.ready

    def set_state(self, state: WatcherSyncState) -> None:
        """Record where the watcher is stored from now on, and update its stream's counters."""
        # With these counters, `WatchStream.request_progress` knows immediately whether all watches
        # are up to date.
        stream, previous = self.stream, self.state
        stream.synced += (state is WatcherSyncState.SYNCED) - (previous is WatcherSyncState.SYNCED)
        stream.compacted += (state is WatcherSyncState.COMPACTED) - (
            previous is WatcherSyncState.COMPACTED
        )
        self.state = state
        assert 0 <= stream.synced <= len(stream.watchers), (stream.synced, len(stream.watchers))


class BaseWatchStream:
    """The watchers that share a sink. `WatchStream` adds the client's requests.

    ``blocked`` contains the watchers that wait for the sink, starting with the one that has waited
    longest. ``synced`` and ``compacted`` count the watchers in these states. ``ready`` means that
    the stream is in the hub's queue, so that its blocked watchers will continue.
    """

    def __init__(self, sink: WatchSink) -> None:
        self.send = sink.send  # looked up once, which saves a method object per watch
        self.writable = sink.writable
        self.watchers: dict[WatchID, Watcher] = {}
        self.blocked: OrderedDict[Watcher, None] = OrderedDict()
        self.synced = 0
        self.compacted = 0
        self.ready = False
        self.is_full_of_postponed_events = False
        self._failpoint_delay: failpoint.FailpointDelay | None = None

    def on_writable(self) -> None:
        """Continue with everything that was waiting for the sink, which accepts messages again."""
        raise NotImplementedError

    def should_delay_for_failpoint(self) -> bool:
        """Whether a failpoint delays the next response with events.

        The watch then waits, as if the client was not reading.
        """
        if self._failpoint_delay is None:
            self._failpoint_delay = failpoint.FailpointDelay()
        return self._failpoint_delay.should_wait(self.on_writable, "beforeSendWatchResponse")

    @property
    def is_delayed_by_failpoint(self) -> bool:
        """Whether a failpoint is currently delaying responses."""
        return self._failpoint_delay is not None and self._failpoint_delay.is_waiting
