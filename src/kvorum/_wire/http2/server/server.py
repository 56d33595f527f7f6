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

from kvorum._common.errors import ErrorReporter, MemoryBudgetExhausted
from kvorum._common.log import get_logger
from kvorum._common.request_error_log import log_request_error
from kvorum._common.scheduler import FairScheduler, Job
from kvorum._wire.http2.core.call_deadlines import CallDeadlineTimer
from kvorum._wire.http2.core.frames import PREFACE, ErrorCode, encode_goaway, encode_ping
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server.connection import ServerConnection
from kvorum._wire.http2.server.grpc_method import GrpcMethod
from kvorum._wire.http2.server.http1 import Http1Connection
from kvorum._wire.http2.server.http_dispatcher import HttpDispatcher
from kvorum._wire.http2.server.http_messages import (
    HttpHandler,
    HttpRequest,
    HttpResponse,
    RemotePeerInfo,
    RequestPredicate,
    too_large_response,
)
from kvorum._wire.http2.server.input_scheduler import (
    SMALL_MESSAGE_BYTES,
    UNLIMITED_MESSAGE_BYTES,
    InputScheduler,
)
from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget
from kvorum._wire.http2.server.memory_trimmer import MemoryTrimmer
from kvorum._wire.http2.server.server_context import SharedServerContext
from kvorum._wire.net.acceptor_interface import (
    LISTEN_BACKLOG,
    ProtocolFactoryWrapper,
    has_enough_free_fds,
)
from kvorum._wire.net.closed_transport import CLOSED_TRANSPORT
from kvorum._wire.net.disconnect_detection import has_disconnected

_SWEEP_INTERVAL_SECONDS: Final = 1.0  # seconds between checks of all connections' timeouts
_SLICES_PER_QUEUE: Final = 3
"""Time per iteration for each of the `InputScheduler`'s queues, as a multiple of
``Limits.time_slice_seconds``. However many connections wait there, new input is handled soon."""
_NEW_INPUT_SLICES: Final = 15
"""Time per iteration for connections with new input, as a multiple of
``Limits.time_slice_seconds``. For the same time again, each further connection runs its first
request if that is small. All other input waits. Otherwise, hundreds of connections could make an
iteration last for seconds."""
_ACCEPTS_PER_ITERATION: Final = 8
"""Number of connections to accept per iteration and address. uvloop accepts one for each listening
socket, so there are several copies of each socket. Otherwise, new connections could wait for
seconds while many clients keep the event loop busy."""
# Seconds that a peer has to read the last bytes before its connection is closed, as in grpc-go.
_LINGER_SECONDS: Final = 1.0

_MAX_TLS_WRITE_BYTES: Final = 64 << 10
"""Maximum bytes per write with TLS. OpenSSL keeps a buffer as large as the largest write for as
long as the connection lasts."""

_TCP_INFO: Final[int] = getattr(sockets, "TCP_INFO", 0)
"""0 on other systems: only Linux reports the state of a TCP connection."""

lg = get_logger(__name__)


_SansIoConnection = ServerConnection | Http1Connection
"""The I/O-free protocol of a connection. ``core.endpoint`` describes how the owner of a socket must
use it."""


class ServerSocketProtocol(asyncio.Protocol):
    """An accepted connection. It passes bytes between a socket and the protocol code."""

    def __init__(self, server: GrpcServer) -> None:
        self._server = server
        self._time = server.loop.time
        # The first bytes, while there are too few to distinguish HTTP/2 from HTTP/1.1. Until then,
        # _core is None.
        self._initial_data = b""
        self._core: _SansIoConnection | None = None
        self._accepted_at = server.loop.time()
        # Set while the socket accepts no data: since when, and how many bytes were unsent at that
        # time.
        self._stalled: tuple[float, int] | None = None
        self._is_tls = False
        self._is_silent = False
        # The memory of the output that the socket has not accepted, and the sizes of its writes.
        self._unsent = 0
        self._unsent_writes: deque[int] = deque()
        # The connection may use the event loop until ``_yield_at``, in the server's iteration
        # ``_iteration``, for messages of up to ``_max_bytes``.
        self._iteration = -1
        self._yield_at = 0.0
        self._max_bytes = UNLIMITED_MESSAGE_BYTES
        # Whether the last read was short, and its input has not been queued before.
        self._is_sparse = False
        # Whether the socket is being read. Reading stops while too much is unsent, while the client
        # has too many in-flight calls, or while earlier input waits to be processed.
        self._reading = True
        # Whether too many bytes are unsent (``Limits.max_unsent``).
        self._send_buffer_full = False
        # When to abort the connection if the peer does not close it. Set after the last output.
        self._abort_at: float | None = None
        self.transport: asyncio.Transport

    # --- asyncio callbacks ----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._server.on_connection_made(self)

    def data_received(self, data: bytes) -> None:
        try:
            self._receive(data)
        except Exception as error:
            self._server.on_connection_error(self, error)

    def _receive(self, data: bytes) -> None:
        server = self._server
        core = self._core
        if core is None:
            data = self._initial_data = self._initial_data + data
            core = self._detect_http_version()
            if core is None:
                return
            # The client may have disconnected while its connection waited to be accepted.
            if self._has_disconnected():
                self.transport.abort()
                return
        if self._iteration != server.iteration:
            self._iteration = server.iteration
            self._yield_at, self._max_bytes = server.allocate_time_slice()
        if isinstance(core, ServerConnection):
            core.set_message_size_limit(self._max_bytes)
        self._is_sparse = 0 < len(data) <= SMALL_MESSAGE_BYTES
        core.receive(data, self._time(), self._yield_at)
        core.report_memory(self._unsent, len(data))
        if core.has_pending_input or not self._reading:
            self._update_read_backpressure()
        if core.out:
            # Written in the next iteration, together with the responses on other sockets. The next
            # requests then also arrive together, so that each event loop iteration handles more
            # of them.
            server.mark_for_flush(self)
        else:
            self.flush()
            # Handlers collect work, such as entries for the log, and do it at the end of the
            # iteration with ``call_soon``. This call schedules the flush after that work, so that
            # its responses are sent before the event loop waits for input again.
            server.schedule_flush()

    def _process_pending_input(self, max_bytes: int) -> None:
        """Process input that had to wait, unless the client has disconnected."""
        server = self._server
        self._iteration = server.iteration
        self._yield_at = perf_counter() + server.limits.time_slice_seconds
        self._max_bytes = max_bytes
        try:
            if self._has_disconnected():
                self.transport.abort()
            elif not self.transport.is_closing():
                self._receive(b"")
        except Exception as error:
            server.on_connection_error(self, error)

    def _has_disconnected(self) -> bool:
        """Whether the client has disconnected. The event loop reports this only after it has read
        all input, but this connection is not being read."""
        # An HTTP/1.1 client may send all its requests, close its sending side, and still wait for
        # the responses.
        return has_disconnected(
            self.transport, include_half_close=not isinstance(self._core, Http1Connection)
        )

    def eof_received(self) -> bool:
        """Called when the client has closed its sending side. A current HTTP/1.1 response is still
        completed."""
        core = self._core
        if core is None:
            return False
        try:
            unfinished = core.on_eof()
            if unfinished:
                self.flush()
        except Exception as error:
            self._server.on_connection_error(self, error)
            return False
        # TLS does not support half-closed connections, and event loops log a warning if they are
        # requested.
        return unfinished and self.transport.get_extra_info("sslcontext") is None

    def connection_lost(self, exc: Exception | None) -> None:
        if self._core is not None:
            self._core.account.close()
            self._server.call_or_abort_connection(self, self._core.on_connection_lost)
        self._server.budget.cancel_congestion_wait(self._update_read_backpressure)
        self._server.on_connection_lost(self)
        self.transport = CLOSED_TRANSPORT

    def pause_writing(self) -> None:
        self._stalled = (self._time(), self.transport.get_write_buffer_size())
        if self._core is not None:
            self._core.pause_writing()

    def resume_writing(self) -> None:
        self._stalled = None
        self._send_buffer_full = False
        if self._core is not None:
            self._server.call_or_abort_connection(self, self._core.resume_writing)
            self._report_memory(self._core, 0)
            if not self._reading:
                self._update_read_backpressure()

    # --- connection handling --------------------------------------------------------------------

    @property
    def peer(self) -> str:
        """The client's address, as text."""
        return _format_peer_address(self.transport.get_extra_info("peername"))

    def _detect_http_version(self) -> _SansIoConnection | None:
        """Choose the protocol by the first three bytes. HTTP/2's connection preface starts with
        "PRI", unlike any HTTP/1.1 method in use. Return None if more bytes are needed."""
        initial_data = self._initial_data
        if len(initial_data) < 3 and PREFACE.startswith(initial_data):
            return None
        self._initial_data = b""
        server = self._server
        info = self.transport.get_extra_info
        remote = RemotePeerInfo(self.peer, info("sslcontext") is not None, info("peercert"))
        now = self._time()
        wake = partial(server.mark_for_flush, self)
        self._is_tls = remote.secure
        account = MemoryAccount(server.budget, self._evict_for_memory, is_peer=server.serves_peers)
        core: _SansIoConnection
        if initial_data.startswith(PREFACE[:3]):
            context = server.context if remote.secure else server.h2c_context
            core = ServerConnection(
                context, server.limits, wake, now, remote=remote, account=account
            )
        else:
            core = Http1Connection(
                server.run_http,
                server.limits,
                wake,
                now,
                flush=partial(server.call_or_abort_connection, self, self.flush),
                is_retransmitting=self._is_retransmitting,
                remote=remote,
                wants_body_stream=server.wants_body_stream,
                clock=perf_counter,
                accepts_upgrade=server.accepts_upgrade,
                account=account,
            )
        self._core = core
        return core

    def _is_retransmitting(self) -> bool:
        """Whether TCP is retransmitting data. The third byte of Linux's TCP_INFO is the number of
        retransmissions. QEMU only returns it if at least four bytes are requested."""
        if not _TCP_INFO or self.transport.is_closing():
            return False
        socket = self.transport.get_extra_info("socket")
        try:
            return bool(socket.getsockopt(sockets.IPPROTO_TCP, _TCP_INFO, 4)[2])
        except OSError:  # a Unix socket
            return False

    def flush(self) -> None:
        """Write the core's output. Then stop reading, resume reading, or close the connection, as
        the core requires."""
        core = self._core
        transport = self.transport
        if core is None or transport.is_closing():
            return  # lost since it was marked
        data = core.take_output()
        if self._abort_at is not None:
            return  # the output is already half-closed, so this response is too late
        if data:
            self._write(data)
            if self._stalled is not None and not self._send_buffer_full:
                self._send_buffer_full = (
                    transport.get_write_buffer_size() > self._server.limits.max_unsent
                )
        if data or self._unsent:
            self._report_memory(core, len(data))
        # A handler that resumes a paused call outside of ``data_received`` can also leave input for
        # later.
        if (
            core.has_pending_input
            or core.should_pause_reading
            or self._send_buffer_full
            or not self._reading
        ):
            self._update_read_backpressure()
        if core.closed and self._abort_at is None:
            self._close_gracefully()

    def _write(self, data: bytes) -> None:
        self._is_silent = False
        if not self._is_tls or len(data) <= _MAX_TLS_WRITE_BYTES:
            self.transport.write(data)
            return
        for start in range(0, len(data), _MAX_TLS_WRITE_BYTES):
            if not self.transport.is_closing():
                self.transport.write(data[start : start + _MAX_TLS_WRITE_BYTES])

    def _report_memory(self, core: _SansIoConnection, written: int) -> None:
        unsent = self.transport.get_write_buffer_size()
        # The transport keeps a write in memory until its last byte is sent.
        if unsent or self._unsent:
            writes = self._unsent_writes
            if written:
                writes.append(written)
                self._unsent += written
            while writes and self._unsent - writes[0] >= unsent:
                self._unsent -= writes.popleft()
        core.report_memory(max(self._unsent, unsent), written)  # TLS makes the output larger

    def _evict_for_memory(self) -> None:
        """Close the connection, because the memory budget is used up."""
        core, transport = self._core, self.transport
        if isinstance(core, Http1Connection):
            # Others may read a hundred megabytes before `connection_lost`.
            core.close_and_drop_buffers()
        elif core is not None and not (self._abort_at or transport.is_closing()):
            reason = MemoryBudgetExhausted.message.encode()
            transport.write(encode_goaway(core.last_sid, ErrorCode.ENHANCE_YOUR_CALM, reason))
            core.drop_buffers()
        transport.abort()

    def _update_read_backpressure(self) -> None:
        """Decide whether to read the socket, and whether to process waiting input in a later
        iteration."""
        core = self._core
        if core is None or self.transport.is_closing():
            return
        is_blocked = self._send_buffer_full or core.should_pause_reading
        if is_blocked and self._server.budget.delays_large_requests:
            self._server.budget.wait_until_uncongested(self._update_read_backpressure)
        if core.has_pending_input and not is_blocked:
            min_bytes = core.postponed_bytes if isinstance(core, ServerConnection) else 0
            self._server.scheduler.add(
                self, self._process_pending_input, min_bytes, is_sparse=self._is_sparse
            )
            self._server.schedule_flush()
        # More input would only wait in this process instead of in the socket, where TCP slows down
        # the client.
        reading = not (core.has_pending_input or is_blocked)
        if reading is self._reading:
            return
        self._reading = reading
        if reading:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def _close_gracefully(self) -> None:
        """Close the connection after the last output, but give the peer time to read it. If it was
        closed immediately with unread input, TCP would send a reset, and the peer could lose the
        last bytes."""
        self._abort_at = self._time() + _LINGER_SECONDS
        if self.transport.can_write_eof() and not self.transport.is_closing():
            try:
                self.transport.write_eof()
            except OSError:  # reset by the peer; asyncio's own event loop raises this here
                self.transport.abort()
        else:
            # A TLS connection can only be closed in both directions. It ends when the peer has read
            # everything and agrees, so it gets as much time as a socket that accepts no data.
            self._abort_at += self._server.limits.write_stall_timeout
            self._close_transport()

    def _close_transport(self) -> None:
        # After a second ``close``, the ``abort`` of asyncio's TLS transport can fail.
        if not self.transport.is_closing():
            self.transport.close()

    @property
    def message_bytes(self) -> tuple[int, int]:
        return (0, 0) if self._core is None else self._core.message_bytes

    def drain(self) -> None:
        if self._core is None:
            self._close_transport()
        else:
            self._core.drain(self._time())
            self.flush()

    def check_timeouts(self, now: float) -> None:
        """Enforce the connection's timeouts. Called every second."""
        limits = self._server.limits
        # While a socket is not being read, the event loop does not report that the client has
        # disconnected.
        if not self._reading and not self.transport.is_closing() and self._has_disconnected():
            self.transport.abort()
        elif self._abort_at is not None:
            unsent = self.transport.get_write_buffer_size()
            if now >= self._abort_at + (limits.write_stall_timeout if unsent else 0.0):
                self.transport.abort()
        elif self._core is None:
            if now >= self._accepted_at + limits.handshake_timeout:
                self.transport.abort()
        elif self._core.next_check <= now:
            self._core.check_timeouts(now)
            self.flush()
        if self._stalled is None:
            if not self._reading and self._core is not None:
                self._core.account.held_back_at = self._server.budget.clock()
        elif self._server.serves_peers:
            self._check_write_stall(now)
        self._ping_if_silent()
        if self._unsent and self._core is not None:
            self._report_memory(self._core, 0)  # the transport does not report its last bytes

    def _ping_if_silent(self) -> None:
        """Send a PING if the connection has neither been read nor written since the last sweep. If
        the client has closed its socket, the end of its input is stuck behind the rest, but its
        system responds with a reset."""
        was_silent, self._is_silent = self._is_silent, not self._reading and self._stalled is None
        if was_silent and self._is_silent and isinstance(self._core, ServerConnection):
            self._core.queue_frames(encode_ping(bytes(8)))

    def _check_write_stall(self, now: float) -> None:
        """Disconnect a member whose socket has accepted no data for ``write_stall_timeout``
        seconds, so that it connects again."""
        assert self._stalled is not None
        since, size = self._stalled
        unsent = self.transport.get_write_buffer_size()
        if unsent < size:
            self._stalled = (now, unsent)
        elif now >= since + self._server.limits.write_stall_timeout:
            self.transport.abort()


def _format_peer_address(peername: object) -> str:
    """Return ``host:port``, or an empty string for a Unix socket."""
    if not isinstance(peername, tuple):
        return ""
    host, port = peername[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class GrpcServer:
    """Serves gRPC methods, and non-gRPC HTTP on the same ports.

    ``methods`` maps paths (``/package.Service/Method``) to methods. ``http_handler`` handles
    requests that are not gRPC. They are rejected if there is no handler, or if they use h2c (HTTP/2
    without TLS) and ``http_over_h2c`` is false.

    ``report`` receives exceptions that occur while serving a client. They end the client's call or
    its connection.

    ``wants_body_stream`` selects the HTTP/1.1 requests whose handlers read the body as it arrives
    (``iter_body_chunks``). ``accepts_upgrade`` selects those whose handlers use another protocol on
    the connection, such as WebSocket: the handler responds with status 101, and reads the client's
    data from the request's ``body_stream``. ``too_large_handler`` returns the response to requests
    whose body exceeds ``Limits.max_http_body``.

    All servers of a member share one memory ``budget``, and one scheduler for long ``jobs``. If the
    budget has to close connections, those of a server that ``serves_peers`` are closed last.
    """

    def __init__(
        self,
        methods: Mapping[str, GrpcMethod],
        http_handler: HttpHandler | None = None,
        limits: Limits | None = None,
        *,
        report: ErrorReporter = log_request_error,
        wants_body_stream: RequestPredicate | None = None,
        accepts_upgrade: RequestPredicate | None = None,
        too_large_handler: Callable[[HttpRequest], HttpResponse] = too_large_response,
        http_over_h2c: bool = True,
        budget: MemoryBudget | None = None,
        jobs: FairScheduler | None = None,
        serves_peers: bool = False,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.limits = limits or Limits()
        self.wants_body_stream = wants_body_stream
        self.accepts_upgrade = accepts_upgrade
        self.connections: set[ServerSocketProtocol] = set()
        self.budget = budget or MemoryBudget()
        self.serves_peers = serves_peers
        # Counts the event loop iterations in which connections were served. Each iteration has a
        # new time limit.
        self.iteration = 0
        # When the time for new input in this iteration ends (``_NEW_INPUT_SLICES``), or 0 if there
        # was none yet.
        self._new_input_deadline = 0.0
        self.scheduler = InputScheduler(
            self.limits.time_slice_seconds * _SLICES_PER_QUEUE, perf_counter
        )
        # Bytes of gRPC messages received and sent by closed connections.
        self._past_bytes = (0, 0)
        self._deadlines = CallDeadlineTimer(self.loop, report)
        self._report = report
        self._draining = False
        self._jobs = jobs or FairScheduler(self.loop)
        self._dispatcher = HttpDispatcher(http_handler, report, self._jobs, too_large_handler)
        self.run_http = self._dispatcher.dispatch
        http = self.run_http if http_handler is not None else None
        make_context = partial(
            SharedServerContext,
            methods,
            self._deadlines,
            report=report,
            clock=perf_counter,
            defer=self._defer,
        )
        self.context = make_context(http=http)
        self.h2c_context = self.context if http_over_h2c else make_context()
        self._listeners: list[asyncio.Server] = []
        self._dirty: list[ServerSocketProtocol] = []
        self._flush_scheduled = False
        self._sweeper: asyncio.TimerHandle | None = None
        self._all_closed = asyncio.Event()
        self._rejected_count = 0
        self._trimmer = MemoryTrimmer(self.budget)

    def message_bytes(self) -> tuple[int, int]:
        """Return the bytes of gRPC messages received and sent so far, including their prefixes of
        five bytes."""
        counts = [self._past_bytes, *(connection.message_bytes for connection in self.connections)]
        return sum(received for received, _ in counts), sum(sent for _, sent in counts)

    # --- listening ------------------------------------------------------------------------------

    async def listen(
        self, sock: sockets.socket, *, accept: ProtocolFactoryWrapper | None = None
    ) -> None:
        """Serve on a socket that is bound to its address. Raises OSError."""
        new_connection = partial(ServerSocketProtocol, self)
        protocol_factory = (
            new_connection if accept is None else accept(new_connection, self.can_accept_connection)
        )
        # uvloop calls listen() itself, but ignores failures, so a member could start without its
        # port.
        sock.listen(LISTEN_BACKLOG)
        for number in range(_ACCEPTS_PER_ITERATION):
            listen_socket = sock.dup() if number else sock
            self._listeners.append(
                await self.loop.create_server(
                    protocol_factory, sock=listen_socket, backlog=LISTEN_BACKLOG
                )
            )
        if self._sweeper is None:
            self._sweeper = self.loop.call_later(_SWEEP_INTERVAL_SECONDS, self._run_periodic_checks)

    def adopt_connection(self, transport: asyncio.Transport, initial_data: bytes) -> None:
        """Serve a connection that this side has opened, as if the other side had opened it.
        ``initial_data`` is data that has already arrived."""
        connection = ServerSocketProtocol(self)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        if initial_data:
            connection.data_received(initial_data)

    def _run_periodic_checks(self) -> None:
        self._sweeper = self.loop.call_later(_SWEEP_INTERVAL_SECONDS, self._run_periodic_checks)
        if self._rejected_count:
            count, self._rejected_count = self._rejected_count, 0
            lg.warn("rejected connections: too many open files", connections=count)
        self._sweep_memory_budget()
        self._trimmer.trim_after_burst()
        now = self.loop.time()
        for connection in list(self.connections):
            self.call_or_abort_connection(connection, partial(connection.check_timeouts, now))

    def _sweep_memory_budget(self) -> None:
        budget = self.budget
        budget.run_periodic_checks()
        count, budget.logged_evictions = budget.evicted - budget.logged_evictions, budget.evicted
        if count:
            lg.warn(
                "ended the streams or connections that held the most memory, to stay within"
                " --memory-budget-bytes",
                count=count,
                budget_bytes=budget.limit,
            )

    # --- output ---------------------------------------------------------------------------------

    def mark_for_flush(self, connection: ServerSocketProtocol) -> None:
        """Write the connection's output in the next event loop iteration, together with that of
        all others."""
        if not self._flush_scheduled:
            self.schedule_flush()
        self._dirty.append(connection)

    def schedule_flush(self) -> None:
        """Call ``flush`` in the next event loop iteration, after everything that is already
        scheduled."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self.loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write the output of all marked connections. This starts a new iteration for the time
        limits."""
        self._flush_scheduled = False
        self.iteration += 1
        self._new_input_deadline = 0.0
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            self.call_or_abort_connection(connection, connection.flush)
        if self.scheduler.has_work():
            self.scheduler.run_iteration()
            if self.scheduler.has_work():
                self.schedule_flush()

    def allocate_time_slice(self) -> tuple[float, int]:
        """Return until when a connection with new input may use the event loop, as a time of
        ``perf_counter``, and the size in bytes of the largest message that it may run."""
        now, seconds = perf_counter(), self.limits.time_slice_seconds
        if not self._new_input_deadline:
            self._new_input_deadline = now + seconds * _NEW_INPUT_SLICES
        excess = now - self._new_input_deadline
        if excess <= 0:
            return min(now + seconds, self._new_input_deadline), UNLIMITED_MESSAGE_BYTES
        return now, SMALL_MESSAGE_BYTES if excess < seconds * _NEW_INPUT_SLICES else 0

    def _defer(self, callback: Callable[[], None]) -> None:
        self._jobs.add(callback, Job(callback, partial(self._report, "a closed connection")))

    def call_or_abort_connection(
        self, connection: ServerSocketProtocol, callback: Callable[[], None]
    ) -> None:
        """Call ``callback`` for a connection. An exception ends only this connection."""
        try:
            callback()
        except Exception as error:
            self.on_connection_error(connection, error)

    def on_connection_error(self, connection: ServerSocketProtocol, error: Exception) -> None:
        """Close a connection because of an exception that does not belong to any of its calls."""
        connection.transport.abort()
        self._report(f"the connection of {connection.peer}", error)

    # --- connection lifecycle -------------------------------------------------------------------

    def on_connection_made(self, connection: ServerSocketProtocol) -> None:
        self.connections.add(connection)
        if self._draining:  # accepted just before listening stopped
            connection.transport.close()
        elif not self.can_accept_connection(connection.transport):
            connection.transport.abort()

    def can_accept_connection(self, transport: asyncio.BaseTransport) -> bool:
        """Whether a new connection can be accepted, which requires that enough file descriptors are
        left for the log. Rejected connections are counted, to be logged."""
        if has_enough_free_fds(transport, self.limits.reserved_fds):
            return True
        self._rejected_count += 1
        return False

    def on_connection_lost(self, connection: ServerSocketProtocol) -> None:
        (received, sent), past = connection.message_bytes, self._past_bytes
        self._past_bytes = past[0] + received, past[1] + sent
        self.connections.discard(connection)
        self.scheduler.discard(connection)
        self.budget.on_usage_changed()
        if not self.connections:
            self._all_closed.set()

    def stop_listening(self) -> None:
        for listener in self._listeners:
            listener.close()

    async def drain(self, timeout: float) -> None:  # noqa: ASYNC109 - a limit, not a cancellation
        """Accept no new connections or calls, and wait up to ``timeout`` seconds for running calls.
        Call ``close`` afterwards."""
        self._draining = True
        self.stop_listening()
        self._all_closed.clear()
        for connection in list(self.connections):
            self.call_or_abort_connection(connection, connection.drain)
        if self.connections:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._all_closed.wait(), timeout)

    def close(self) -> None:
        """Close all connections immediately, which ends their calls."""
        self._draining = True  # for connections that were accepted but not yet reported
        self.stop_listening()
        for connection in list(self.connections):
            connection.transport.abort()
        self._dispatcher.close()
        self._deadlines.stop()
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None
