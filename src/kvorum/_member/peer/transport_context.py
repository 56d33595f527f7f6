"""State shared by the parts of a transport: `TransportContext` for all of them, `RemotePeerState`
for one peer."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvorum._common.log import Logger, get_logger
from kvorum._common.metrics.definitions import (
    PeerMetrics,
    SnapshotFileMetrics,
    SnapshotTransferMetrics,
)
from kvorum._common.supervision import BackgroundTasks, keep_running
from kvorum._common.types import MemberID
from kvorum._member.peer.backoff import ReconnectBackoff
from kvorum._member.peer.handshake import LocalIdentity
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.peer.msgapp_codec import EncodedEntriesCache
from kvorum._member.peer.peer_status import PeerStatus
from kvorum._member.peer.transport_interface import (
    SenderRemovedError,
    TransportMemberCallbacks,
    WrongRecipientError,
)
from kvorum._member.peer.url_picker import URLPicker
from kvorum._member.raft.types import LOCAL_MSGS, Message, MsgType

IGNORED_STREAM_MSGS: Final = LOCAL_MSGS | {MsgType.SNAP}
"""Messages that are ignored if they arrive on a stream: those that a member sends only to itself,
and MsgSnap, which must arrive with its database (``POST /raft/snapshot``)."""

VOTE_MSGS: Final = frozenset(
    {MsgType.PRE_VOTE, MsgType.PRE_VOTE_RESP, MsgType.VOTE, MsgType.VOTE_RESP}
)
"""Messages of an election. They must not be delayed, because no clients are served without a
leader."""


class TransportTiming(NamedTuple):
    """Timeouts and intervals of a transport, in seconds. The defaults are etcd's, unless noted."""

    dial: float = 2.0
    """Timeout for connecting to a peer, including TLS. In etcd, it is 1 s plus the election
    timeout."""
    idle: float = 5.0
    """Time without data after which a stream is closed. This is also the timeout for the response
    to a probe, and for a peer to accept the next chunk of a snapshot."""
    heartbeat: float = 5.0 / 3.0
    """Interval between two link heartbeats on a stream: a third of ``idle``, so that one may be
    lost or late. It must be the same on all members, because each sends heartbeats for the other's
    ``idle``."""
    redial: float = 0.1
    """Minimum interval between two attempts to open the same stream, and the initial backoff while
    a peer is not responding (`ReconnectBackoff`)."""
    post: float = 5.0
    """Timeout for posting a message, including the response. etcd has none."""
    probe: float = 4.0
    """Interval between two probes of a peer. It is shorter than the 5 s after which a peer's
    listener closes an idle connection, so that probes can reuse theirs."""
    silence: float = 1.0
    """Minimum time without data after which a stream is reopened when its peer posts a vote. Not in
    etcd: after a network partition, TCP may leave streams stalled, and peers post their votes
    instead. With a shorter time, new streams would also be closed, because votes posted during the
    partition arrive up to about a second after it."""


@dataclass(slots=True, eq=False, repr=False)
class TransportContext:
    """Settings and state shared by all parts of a transport.

    ``time_ns`` returns Unix time in nanoseconds. ``perf_counter`` returns seconds, for measuring
    work within one event loop iteration, because the loop's own clock only advances between
    iterations.
    """

    host: TransportMemberCallbacks
    identity: LocalIdentity
    http: HttpClient
    metrics: PeerMetrics
    transfer_metrics: SnapshotTransferMetrics
    snap_metrics: SnapshotFileMetrics
    can_throttle_catch_up: Callable[[], bool]
    timing: TransportTiming = TransportTiming()  # noqa: RUF009 - it is immutable
    time_ns: Callable[[], int] = time.time_ns
    perf_counter: Callable[[], float] = time.perf_counter
    lg: Logger = field(default_factory=lambda: get_logger(__name__))
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    entry_cache: EncodedEntriesCache = field(default_factory=EncodedEntriesCache)
    serve_connection: Callable[[asyncio.Transport, bytes], None] | None = None
    """Serves a connection opened by this member as if the peer had connected to this member's port.
    The second argument is data that has already arrived. None while there is no listener."""
    _removal_notified: bool = False
    _unreachable: set[MemberID] = field(default_factory=set)
    """Members to report as unreachable in the next event loop iteration, because messages to them
    were lost."""
    _tasks: BackgroundTasks = field(
        default_factory=lambda: BackgroundTasks(on_failure=keep_running)
    )

    @property
    def local_id_hex(self) -> str:
        return f"{self.identity.member_id:x}"

    def spawn_task(self, coro: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that is cancelled when the transport is closed."""
        return self._tasks.spawn(coro)

    async def stop_tasks(self) -> None:
        """Cancel all tasks, and wait until they have finished."""
        await self._tasks.stop()

    def deliver_messages(self, peer_state: RemotePeerState, messages: Iterable[Message]) -> None:
        """Pass the messages from a peer's stream to the host, except `IGNORED_STREAM_MSGS`."""
        for message in messages:
            if message.type in IGNORED_STREAM_MSGS:
                if message.type is MsgType.UNREACHABLE:
                    peer_state.on_unreachable()
                continue
            try:
                self.host.receive(message)
            # A single rejected message does not end the stream.
            except (SenderRemovedError, WrongRecipientError) as error:
                self.lg.warn(
                    "failed to process Raft message",
                    local_member_id=self.local_id_hex,
                    error=str(error) or type(error).__name__,
                )

    def notify_removed(self) -> None:
        """Notify the host that this member was removed from the cluster, as reported by a peer.
        Every peer reports this, but the host is notified only once."""
        if not self._removal_notified:
            self._removal_notified = True
            self.host.on_removed()

    def report_unreachable(self, member: MemberID) -> None:
        """Notify the host that messages to a member were lost. The call is deferred to the next
        event loop iteration, because the host may be inside `Transport.send` now. Reports within
        one iteration are coalesced."""
        if not self._unreachable:
            self.loop.call_soon(self._flush_unreachable_reports)
        self._unreachable.add(member)

    def _flush_unreachable_reports(self) -> None:
        members = sorted(self._unreachable)
        self._unreachable.clear()
        for member in members:
            self.host.report_unreachable(member)


class RemotePeerState:
    """The state of another member: its URLs, whether it can be reached, and its metrics."""

    def __init__(self, ctx: TransportContext, member: MemberID, urls: Iterable[str]) -> None:
        """Raises ValueError for an invalid URL, or if there is none."""
        self.member = member
        self.id_hex = f"{member:x}"
        self.picker = URLPicker(urls)
        self.backoff = ReconnectBackoff(ctx.loop, ctx.timing.redial)
        self.accepts_raw_db = False
        """Whether the member can use Kvorum's own database file. It reports this each time it opens
        a stream."""
        self.is_kvorum: bool | None = None
        """Whether the member runs Kvorum, or None if it has not opened a stream yet."""
        self.refuses_connections = False
        """Whether a connection was refused since this member last opened a stream."""
        self.was_dialed_directly = False
        """Whether that stream was opened without the peer's help (see `reverse_dial`)."""
        self.on_stream_failure: Callable[[], object] = lambda: None
        """Called when a stream in either direction has ended, or could not be opened."""
        self.on_unreachable: Callable[[], None] = lambda: None
        """Called when the member reports that it cannot connect to this member."""
        metrics = ctx.metrics
        self.status = PeerStatus(ctx.identity.member_id, member, metrics, ctx.loop.time, ctx.lg)
        self.sent_bytes = metrics.sent_bytes.with_labels(self.id_hex)
        self.send_failures = metrics.sent_failures.with_labels(self.id_hex)
        self.received_bytes = metrics.received_bytes.with_labels(self.id_hex)
