"""The server on an asyncio event loop. It connects sockets to the protocol code, which does no I/O
itself."""

from __future__ import annotations

import asyncio
import socket as sockets
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from time import perf_counter
from typing import Final, cast

from kvorum.common.errors import MemoryBudgetExhausted, Report
from kvorum.common.failures import log_failure
from kvorum.common.h2.core.deadlines import TimedDeadlines
from kvorum.common.h2.core.frames import PREFACE, ErrorCode, goaway, ping
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.server.budget import Account, MemoryBudget
from kvorum.common.h2.server.connection import ServerConnection
from kvorum.common.h2.server.http import (
    HttpHandler,
    HttpRequest,
    HttpResponse,
    OtherEnd,
    WantsSource,
    refuse_size,
)
from kvorum.common.h2.server.http1 import Http1Connection
from kvorum.common.h2.server.method import Method
from kvorum.common.h2.server.responder import Responder
from kvorum.common.h2.server.scheduler import ANY_MESSAGE_BYTES, SMALL_MESSAGE_BYTES, Scheduler
from kvorum.common.h2.server.service import Service
from kvorum.common.h2.server.trimmer import Trimmer
from kvorum.common.log import get_logger
from kvorum.common.net.accepting import BACKLOG, Accept, has_spare_files
from kvorum.common.net.leaving import has_left

_SWEEP: Final = 1.0  # seconds between checks of all connections' timeouts
_SHARES: Final = 3
"""Time per turn for each of the `Scheduler`'s queues, as a multiple of ``Limits.turn_seconds``.
However many connections wait there, new input is handled soon."""
_NEW_SHARES: Final = 15
"""Time per turn for connections with new input, as a multiple of ``Limits.turn_seconds``. For the
same time again, each further connection runs its first request if that is small. All other input
waits. Otherwise, hundreds of connections could make a turn last for seconds."""
_ACCEPTS: Final = 8
"""Number of connections to accept per turn and address. uvloop accepts one for each listening
socket, so there are several copies of each socket. Otherwise, new connections could wait for
seconds while many clients keep the event loop busy."""
# Seconds that a peer has to read the last bytes before its connection is closed, as in grpc-go.
_LINGER: Final = 1.0

_TLS_WRITE: Final = 64 << 10
"""Maximum bytes per write with TLS. OpenSSL keeps a buffer as large as the largest write for as
long as the connection lasts."""

_TCP_INFO: Final[int] = getattr(sockets, "TCP_INFO", 0)
"""0 on other systems: only Linux reports the state of a TCP connection."""

lg = get_logger(__name__)


_Core = ServerConnection | Http1Connection
"""The I/O-free protocol of a connection. ``core.endpoint`` describes how the owner of a socket must
use it."""


class Link(asyncio.Protocol):
    """An accepted connection. It passes bytes between a socket and the protocol code."""

    def __init__(self, server: GrpcServer) -> None:
        self._server = server
        self._time = server.loop.time
        # The first bytes, while there are too few to distinguish HTTP/2 from HTTP/1.1. Until then,
        # _core is None.
        self._early = b""
        self._core: _Core | None = None
        self._since = server.loop.time()
        # Set while the socket accepts no data: since when, and how many bytes were unsent at that
        # time.
        self._stalled: tuple[float, int] | None = None
        self._is_tls = False
        self._is_silent = False
        # The memory of the output that the socket has not accepted, and the sizes of its writes.
        self._unsent = 0
        self._unsent_writes: deque[int] = deque()
        # The connection may use the event loop until ``_until``, in the server's turn ``_turn``,
        # for messages of up to ``_max_bytes``.
        self._turn = -1
        self._until = 0.0
        self._max_bytes = ANY_MESSAGE_BYTES
        # Whether the last read was short, and its input has not been queued before.
        self._is_sparse = False
        # Whether the socket is being read. Reading stops while too much is unsent, while the client
        # has too many unanswered calls, or while earlier input waits for its turn.
        self._reading = True
        # Whether too many bytes are unsent (``Limits.max_unsent``).
        self._stopped = False
        # When to abort the connection if the peer does not close it. Set after the last output.
        self._ending: float | None = None
        self.transport: asyncio.Transport

    # --- asyncio's calls ------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._server.link_made(self)

    def data_received(self, data: bytes) -> None:
        try:
            self._receive(data)
        except Exception as error:
            self._server.link_failed(self, error)

    def _receive(self, data: bytes) -> None:
        server = self._server
        core = self._core
        if core is None:
            data = self._early = self._early + data
            core = self._choose()
            if core is None:
                return
            # The client may have disconnected while its connection waited to be accepted.
            if self._has_left():
                self.transport.abort()
                return
        if self._turn != server.turn:
            self._turn = server.turn
            self._until, self._max_bytes = server.share()
        if isinstance(core, ServerConnection):
            core.admit(self._max_bytes)
        self._is_sparse = 0 < len(data) <= SMALL_MESSAGE_BYTES
        core.receive(data, self._time(), self._until)
        core.report_memory(self._unsent, len(data))
        if core.behind or not self._reading:
            self._steer()
        if core.out:
            # Written in the next turn, together with the responses on other sockets. The next
            # requests then also arrive together, so that each turn of the event loop handles more
            # of them.
            server.mark(self)
        else:
            self.flush()
            # Handlers collect work, such as entries for the log, and do it at the end of the turn
            # with ``call_soon``. This call schedules the flush after that work, so that its
            # responses are sent before the event loop waits for input again.
            server.arm()

    def _resume(self, max_bytes: int) -> None:
        """Process input that had to wait, unless the client has disconnected."""
        server = self._server
        self._turn = server.turn
        self._until = perf_counter() + server.limits.turn_seconds
        self._max_bytes = max_bytes
        try:
            if self._has_left():
                self.transport.abort()
            elif not self.transport.is_closing():
                self._receive(b"")
        except Exception as error:
            server.link_failed(self, error)

    def _has_left(self) -> bool:
        """Whether the client has disconnected. The event loop reports this only after it has read
        all input, but this connection is not being read."""
        # An HTTP/1.1 client may send all its requests, close its sending side, and still wait for
        # the responses.
        return has_left(self.transport, half=not isinstance(self._core, Http1Connection))

    def eof_received(self) -> bool:
        """Called when the client has closed its sending side. A current HTTP/1.1 response is still
        completed."""
        core = self._core
        if core is None:
            return False
        try:
            unfinished = core.finish()
            if unfinished:
                self.flush()
        except Exception as error:
            self._server.link_failed(self, error)
            return False
        # TLS does not support half-closed connections, and event loops log a warning if they are
        # requested.
        return unfinished and self.transport.get_extra_info("sslcontext") is None

    def connection_lost(self, exc: Exception | None) -> None:
        if self._core is not None:
            self._core.account.close()
            self._server.guarded(self, self._core.lost)
        self._server.budget.cancel_pause(self._steer)
        self._server.link_gone(self)

    def pause_writing(self) -> None:
        self._stalled = (self._time(), self.transport.get_write_buffer_size())
        if self._core is not None:
            self._core.hold()

    def resume_writing(self) -> None:
        self._stalled = None
        self._stopped = False
        if self._core is not None:
            self._server.guarded(self, self._core.release)
            self._report_memory(self._core, 0)
            if not self._reading:
                self._steer()

    # --- ours -----------------------------------------------------------------------------------

    @property
    def peer(self) -> str:
        """The client's address, as text."""
        return _address(self.transport.get_extra_info("peername"))

    def _choose(self) -> _Core | None:
        """Choose the protocol by the first three bytes. HTTP/2's connection preface starts with
        "PRI", unlike any HTTP/1.1 method in use. Return None if more bytes are needed."""
        early = self._early
        if len(early) < 3 and PREFACE.startswith(early):
            return None
        self._early = b""
        server = self._server
        info = self.transport.get_extra_info
        end = OtherEnd(self.peer, info("sslcontext") is not None, info("peercert"))
        now = self._time()
        wake = partial(server.mark, self)
        self._is_tls = end.secure
        account = Account(server.budget, self._evict, is_peer=server.serves_peers)
        core: _Core
        if early.startswith(PREFACE[:3]):
            service = server.service if end.secure else server.h2c_service
            core = ServerConnection(service, server.limits, wake, now, end=end, account=account)
        else:
            core = Http1Connection(
                server.run_http,
                server.limits,
                wake,
                now,
                push=partial(server.guarded, self, self.flush),
                stuck=self._is_stuck,
                end=end,
                wants_body_stream=server.wants_body_stream,
                clock=perf_counter,
                takes_upgrade=server.takes_upgrade,
                account=account,
            )
        self._core = core
        return core

    def _is_stuck(self) -> bool:
        """Whether TCP is retransmitting data. The third byte of Linux's TCP_INFO is the number of
        retransmissions."""
        if not _TCP_INFO or self.transport.is_closing():
            return False
        socket = self.transport.get_extra_info("socket")
        try:
            return bool(socket.getsockopt(sockets.IPPROTO_TCP, _TCP_INFO, 3)[2])
        except OSError:  # a Unix socket
            return False

    def flush(self) -> None:
        """Write the core's output. Then stop reading, resume reading, or close the connection, as
        the core requires."""
        core = self._core
        transport = self.transport
        if core is None or transport.is_closing():
            return  # lost since it was marked
        data = core.take()
        if self._ending is not None:
            return  # the output is already half-closed, so this response is too late
        if data:
            self._write(data)
            if self._stalled is not None and not self._stopped:
                self._stopped = transport.get_write_buffer_size() > self._server.limits.max_unsent
        if data or self._unsent:
            self._report_memory(core, len(data))
        # A handler that resumes a paused call outside of ``data_received`` can also leave input for
        # later.
        if core.behind or core.choked or self._stopped or not self._reading:
            self._steer()
        if core.closed and self._ending is None:
            self._end()

    def _write(self, data: bytes) -> None:
        self._is_silent = False
        if not self._is_tls or len(data) <= _TLS_WRITE:
            self.transport.write(data)
            return
        for start in range(0, len(data), _TLS_WRITE):
            if not self.transport.is_closing():
                self.transport.write(data[start : start + _TLS_WRITE])

    def _report_memory(self, core: _Core, written: int) -> None:
        left = self.transport.get_write_buffer_size()
        # The transport keeps a write in memory until its last byte is sent.
        if left or self._unsent:
            writes = self._unsent_writes
            if written:
                writes.append(written)
                self._unsent += written
            while writes and self._unsent - writes[0] >= left:
                self._unsent -= writes.popleft()
        core.report_memory(self._unsent, written)

    def _evict(self) -> None:
        """Close the connection, because the memory budget is used up."""
        core, transport = self._core, self.transport
        if isinstance(core, Http1Connection):
            core.drop_input()  # others may read a hundred megabytes before `connection_lost`
        elif core is not None and not (self._ending or transport.is_closing()):
            why = MemoryBudgetExhausted.message.encode()
            transport.write(goaway(core.last_sid, ErrorCode.ENHANCE_YOUR_CALM, why))
            core.drop_buffers()
        transport.abort()

    def _steer(self) -> None:
        """Decide whether to read the socket, and whether to process waiting input in a later
        turn."""
        core = self._core
        if core is None or self.transport.is_closing():
            return
        waits = self._stopped or core.choked
        if waits and self._server.budget.delays_large_requests:
            self._server.budget.pause(self._steer)
        if core.behind and not waits:
            min_bytes = core.postponed_bytes if isinstance(core, ServerConnection) else 0
            self._server.scheduler.add(self, self._resume, min_bytes, is_sparse=self._is_sparse)
            self._server.arm()
        # More input would only wait in this process instead of in the socket, where TCP slows down
        # the client.
        reading = not (core.behind or waits)
        if reading is self._reading:
            return
        self._reading = reading
        if reading:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def _end(self) -> None:
        """Close the connection after the last output, but give the peer time to read it. If it was
        closed immediately with unread input, TCP would send a reset, and the peer could lose the
        last bytes."""
        self._ending = self._time() + _LINGER
        if self.transport.can_write_eof() and not self.transport.is_closing():
            try:
                self.transport.write_eof()
            except OSError:  # reset by the peer; asyncio's own event loop raises this here
                self.transport.abort()
        else:
            # A TLS connection can only be closed in both directions. The transport does not report
            # how much of its data is unsent, so it gets as much time as a socket that accepts no
            # data.
            self._ending += self._server.limits.write_stall_timeout
            self.transport.close()

    @property
    def message_bytes(self) -> tuple[int, int]:
        return (0, 0) if self._core is None else self._core.message_bytes

    def drain(self) -> None:
        if self._core is None:
            self.transport.close()
        else:
            self._core.drain(self._time())
            self.flush()

    def sweep(self, now: float) -> None:
        """Enforce the connection's timeouts. Called every second."""
        limits = self._server.limits
        # While a socket is not being read, the event loop does not report that the client has
        # disconnected.
        if not self._reading and not self.transport.is_closing() and self._has_left():
            self.transport.abort()
        elif self._ending is not None:
            left = self.transport.get_write_buffer_size()
            if now >= self._ending + (limits.write_stall_timeout if left else 0.0):
                self.transport.abort()
        elif self._core is None:
            if now >= self._since + limits.handshake_timeout:
                self.transport.abort()
        elif self._core.next_check <= now:
            self._core.tick(now)
            self.flush()
        if self._stalled is not None:
            self._check_stall(now)
        self._probe()
        if self._unsent and self._core is not None:
            self._report_memory(self._core, 0)  # the transport does not report its last bytes

    def _probe(self) -> None:
        """Send a PING if the connection has neither been read nor written since the last sweep. If
        the client has closed its socket, the end of its input is stuck behind the rest, but its
        system responds with a reset."""
        was_silent, self._is_silent = self._is_silent, not self._reading and self._stalled is None
        if was_silent and self._is_silent and isinstance(self._core, ServerConnection):
            self._core.send(ping(bytes(8)))

    def _check_stall(self, now: float) -> None:
        """Disconnect a peer whose socket has accepted no data for ``write_stall_timeout``
        seconds."""
        assert self._stalled is not None
        since, size = self._stalled
        left = self.transport.get_write_buffer_size()
        if left < size:
            self._stalled = (now, left)
        elif now >= since + self._server.limits.write_stall_timeout:
            self.transport.abort()


def _address(name: object) -> str:
    """Return ``host:port``, or an empty text for a Unix socket."""
    if not isinstance(name, tuple):
        return ""
    host, port = name[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class GrpcServer:
    """Serves gRPC methods, and plain HTTP on the same ports.

    ``methods`` maps paths (``/package.Service/Method``) to methods. ``http_handler`` handles
    requests that are not gRPC. They are rejected if there is no handler, or if they use h2c (HTTP/2
    without TLS) and ``http_over_h2c`` is false.

    ``report`` receives exceptions that occur while serving a client. They end the client's call or
    its connection.

    ``wants_body_stream`` selects the HTTP/1.1 requests whose handlers read the body as it arrives
    (``chunks``). ``takes_upgrade`` selects those whose handlers use another protocol on the
    connection, such as WebSocket: the handler responds with status 101, and reads the client's data
    from the request's ``source``. ``refuse_size`` returns the response to requests whose body
    exceeds ``Limits.max_http_body``.

    All servers of a member share one memory ``budget``. If it has to close connections, it spares
    those of a server that ``serves_peers``.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        http_handler: HttpHandler | None = None,
        limits: Limits | None = None,
        *,
        report: Report = log_failure,
        wants_body_stream: WantsSource | None = None,
        takes_upgrade: WantsSource | None = None,
        refuse_size: Callable[[HttpRequest], HttpResponse] = refuse_size,
        http_over_h2c: bool = True,
        budget: MemoryBudget | None = None,
        serves_peers: bool = False,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.limits = limits or Limits()
        self.wants_body_stream = wants_body_stream
        self.takes_upgrade = takes_upgrade
        self.links: set[Link] = set()
        self.budget = budget or MemoryBudget()
        self.serves_peers = serves_peers
        # Counts the turns of the event loop in which connections were served. Each turn has a new
        # time limit.
        self.turn = 0
        # When the time for new input in this turn ends (``_NEW_SHARES``), or 0 if there was none
        # yet.
        self._end_of_turn = 0.0
        self.scheduler = Scheduler(self.limits.turn_seconds * _SHARES, perf_counter)
        # Bytes of gRPC messages received and sent by closed connections.
        self._past_bytes = (0, 0)
        self._deadlines = TimedDeadlines(self.loop, report)
        self._report = report
        self._draining = False
        self._responder = Responder(http_handler, report, refuse_size)
        self.run_http = self._responder.run
        http = self.run_http if http_handler is not None else None
        self._deferred: deque[Callable[[], None]] = deque()
        service = partial(
            Service, methods, self._deadlines, report=report, clock=perf_counter, defer=self._defer
        )
        self.service = service(http=http)
        self.h2c_service = self.service if http_over_h2c else service()
        self._listeners: list[asyncio.Server] = []
        self._dirty: list[Link] = []
        self._armed = False
        self._sweeper: asyncio.TimerHandle | None = None
        self._emptied = asyncio.Event()
        self._turned_away = 0
        self._trimmer = Trimmer(self.budget)

    def message_bytes(self) -> tuple[int, int]:
        """Return the bytes of gRPC messages received and sent so far, including their prefixes of
        five bytes."""
        each = [self._past_bytes, *(link.message_bytes for link in self.links)]
        return sum(received for received, _ in each), sum(sent for _, sent in each)

    # --- listening ------------------------------------------------------------------------------

    async def listen(self, sock: sockets.socket, *, accept: Accept | None = None) -> None:
        """Serve on a socket that is bound to its address. Raises OSError."""
        new_link = partial(Link, self)
        make = new_link if accept is None else accept(new_link, self.has_room)
        # uvloop calls listen() itself, but ignores failures, so a member could start without its
        # port.
        sock.listen(BACKLOG)
        for number in range(_ACCEPTS):
            own = sock.dup() if number else sock
            self._listeners.append(await self.loop.create_server(make, sock=own, backlog=BACKLOG))
        if self._sweeper is None:
            self._sweeper = self.loop.call_later(_SWEEP, self._sweep)

    def adopt(self, transport: asyncio.Transport, early: bytes) -> None:
        """Serve a connection that this side has opened, as if the other side had opened it.
        ``early`` is data that has already arrived."""
        link = Link(self)
        transport.set_protocol(link)
        link.connection_made(transport)
        if early:
            link.data_received(early)

    def _sweep(self) -> None:
        self._sweeper = self.loop.call_later(_SWEEP, self._sweep)
        if self._turned_away:
            count, self._turned_away = self._turned_away, 0
            lg.warn("rejected connections: too many open files", connections=count)
        self._sweep_budget()
        self._trimmer.sweep()
        now = self.loop.time()
        for link in list(self.links):
            self.guarded(link, partial(link.sweep, now))

    def _sweep_budget(self) -> None:
        budget = self.budget
        budget.sweep()
        count, budget.logged_evictions = budget.evicted - budget.logged_evictions, budget.evicted
        if count:
            lg.warn(
                "closed the connections that held the most memory, to stay within"
                " --memory-budget-bytes",
                connections=count,
                budget_bytes=budget.limit,
            )

    # --- output ---------------------------------------------------------------------------------

    def mark(self, link: Link) -> None:
        """Write the connection's output in the next turn of the event loop, together with that of
        all others."""
        if not self._armed:
            self.arm()
        self._dirty.append(link)

    def arm(self) -> None:
        """Call ``flush`` in the next turn of the event loop, after everything that is already
        scheduled."""
        if not self._armed:
            self._armed = True
            self.loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write the output of all marked connections. This starts a new turn for the time
        limits."""
        self._armed = False
        self.turn += 1
        self._end_of_turn = 0.0
        dirty, self._dirty = self._dirty, []
        for link in dirty:
            self.guarded(link, link.flush)
        if self.scheduler.has_work():
            self.scheduler.run_turn()
            if self.scheduler.has_work():
                self.arm()

    def share(self) -> tuple[float, int]:
        """Return until when a connection with new input may use the event loop, as a time of
        ``perf_counter``, and the size in bytes of the largest message that it may run."""
        now, seconds = perf_counter(), self.limits.turn_seconds
        if not self._end_of_turn:
            self._end_of_turn = now + seconds * _NEW_SHARES
        excess = now - self._end_of_turn
        if excess <= 0:
            return min(now + seconds, self._end_of_turn), ANY_MESSAGE_BYTES
        return now, SMALL_MESSAGE_BYTES if excess < seconds * _NEW_SHARES else 0

    def _defer(self, work: Callable[[], None]) -> None:
        """Call ``work`` in a later turn. All such work together gets the time of one connection."""
        if not self._deferred:
            self.loop.call_soon(self._run_deferred)
        self._deferred.append(work)

    def _run_deferred(self) -> None:
        until = perf_counter() + self.limits.turn_seconds
        while self._deferred:
            try:
                self._deferred[0]()  # still in the queue, so that `_defer` schedules nothing
            except Exception as error:
                self._report("a closed connection", error)
            self._deferred.popleft()
            if self._deferred and perf_counter() >= until:
                self.loop.call_soon(self._run_deferred)
                return

    def guarded(self, link: Link, work: Callable[[], None]) -> None:
        """Call ``work`` for a connection. An exception ends only this connection."""
        try:
            work()
        except Exception as error:
            self.link_failed(link, error)

    def link_failed(self, link: Link, error: Exception) -> None:
        """Close a connection because of an exception that does not belong to any of its calls."""
        link.transport.abort()
        self._report(f"the connection of {link.peer}", error)

    # --- the end --------------------------------------------------------------------------------

    def link_made(self, link: Link) -> None:
        self.links.add(link)
        if self._draining:  # accepted just before listening stopped
            link.transport.close()
        elif not self.has_room(link.transport):
            link.transport.abort()

    def has_room(self, transport: asyncio.BaseTransport) -> bool:
        """Whether a new connection can be accepted, which requires that enough file descriptors are
        left for the log. Rejected connections are counted, to be logged."""
        if has_spare_files(transport, self.limits.spare_files):
            return True
        self._turned_away += 1
        return False

    def link_gone(self, link: Link) -> None:
        (received, sent), past = link.message_bytes, self._past_bytes
        self._past_bytes = past[0] + received, past[1] + sent
        self.links.discard(link)
        self.scheduler.discard(link)
        self.budget.update()
        if not self.links:
            self._emptied.set()

    def stop_listening(self) -> None:
        for listener in self._listeners:
            listener.close()

    async def drain(self, timeout: float) -> None:  # noqa: ASYNC109 - a limit, not a cancellation
        """Accept no new connections or calls, and wait up to ``timeout`` seconds for running calls.
        Call ``close`` afterwards."""
        self._draining = True
        self.stop_listening()
        self._emptied.clear()
        for link in list(self.links):
            self.guarded(link, link.drain)
        if self.links:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._emptied.wait(), timeout)

    def close(self) -> None:
        """Close all connections immediately, which ends their calls."""
        self._draining = True  # for connections that were accepted but not yet reported
        self.stop_listening()
        for link in list(self.links):
            link.transport.abort()
        self._responder.close()
        self._deadlines.stop()
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None
