"""All limits of the HTTP/2 implementation, with the server or rule that they are based on."""

from __future__ import annotations

from typing import Final

from kvorum._wire.http2.core.frames import (
    DEFAULT_FRAME_SIZE,
    DEFAULT_WINDOW,
    MAX_FRAME_SIZE,
    MAX_WINDOW,
)

KIB: Final = 1024


class Limits:
    """The maximum resources that a peer may use. Sizes are in bytes, times in seconds, and rates
    per second.

    ``Limits(max_pipelined=4)`` changes one limit, and uses the defaults for all others. An object
    must not be changed after its creation, because connections copy values from it.

    This is not a dataclass, because importing that module would take up a sixth of a command line
    tool's time. The defaults are plain numbers, because mypyc does not support anything else here.
    """

    # --- gRPC -----------------------------------------------------------------------------------
    max_receive_message: int = 2_097_152
    """Maximum size of a request message. etcd: --max-request-bytes (1.5 MiB) plus 512 KiB."""

    max_concurrent_streams: int = 4_294_967_295
    """Maximum number of open calls per connection: etcd's --max-concurrent-streams. As in grpc-go,
    the default and 0 mean no limit. Open streams count against the memory budget."""

    # --- frames and headers ---------------------------------------------------------------------
    max_frame_size: int = 16_384
    """SETTINGS_MAX_FRAME_SIZE: the protocol's default, which grpc-go also announces."""

    max_header_list: int = 65_536
    """Maximum size of decoded headers. nghttp2 and python-hyper: 64 KiB; grpc-go from 1.82: 8
    KiB."""

    max_header_block: int = 65_536
    """Maximum size of encoded headers over all their frames (CVE-2024-27316). Must not exceed
    ``max_header_list``."""

    max_continuations: int = 8
    """Maximum number of CONTINUATION frames per header block. nghttp2: 8."""

    header_cache_entries: int = 64
    max_cached_header_block: int = 1_024
    """Number of request headers to cache per connection, and the maximum size of their encoded
    blocks. Clients repeat the same few headers."""

    # --- receiving ------------------------------------------------------------------------------
    stream_window: int = 1_048_576
    connection_window: int = 16_777_216
    """How much a peer may send before its window is renewed, per stream and per connection. grpc-go
    increases its windows up to 16 MiB, based on measurements (bdpLimit)."""

    request_window: int = 65_535
    """A server's ``stream_window``. A larger request must reserve its memory before the client may
    send the rest (see ``upload_admission``). This is the protocol's default, which clients may use
    anyway until they have received the server's settings."""

    time_slice_seconds: float = 0.002
    """Maximum time that a connection may use in one event loop iteration while others wait. The
    rest of its input waits for a later iteration, and nothing more is read from its socket. At
    least one call runs each time."""

    max_inflight_bytes: int = 8_388_608
    """Maximum size of a connection's in-flight unary calls. Each counts as the size of its request
    plus ``CALL_OVERHEAD_BYTES``. Beyond this, the connection's input waits. This is enough for
    1,000 small requests, and even under full load, a batch of the log does not contain more."""

    congested_inflight_bytes: int = 81_920
    """The size of in-flight calls that a connection may have while the server's memory budget is
    congested: ten small requests."""

    # --- sending --------------------------------------------------------------------------------
    send_burst: int = 1_048_576
    """Maximum bytes of DATA to pass to the socket in one event loop iteration. The rest waits in
    the streams' backlogs."""

    max_unsent: int = 4_194_304
    """If more bytes than this are unsent, nothing is read from a peer whose socket is full."""

    send_low_water: int = 32_768
    """``on_writable`` is called when a stream's unsent bytes fall to this number."""

    write_stall_timeout: float = 60.0
    """Time after which a socket that accepts no data is closed, if it belongs to another member or
    to a connection that has ended. Clients may pause for as long as nobody needs their memory."""

    # --- abuse ----------------------------------------------------------------------------------
    overhead_frame_burst: int = 1000
    overhead_frame_rate: float = 100.0
    """Limit for SETTINGS, PING, PRIORITY, empty DATA and unknown frames (CVE-2019-9512, -9513,
    -9515, -9518). nghttp2: 1000 unacknowledged SETTINGS or PING, glitches in bursts of 1000, 33 per
    second."""

    max_lingering: int = 256
    """Maximum number of streams to remember that this side ended before the peer did. Frames that
    the peer had already sent on them are ignored instead of treated as errors."""

    reserved_fds: int = 150
    """File descriptors to reserve for the rest of the process, because the log needs one for each
    new segment. etcd: 150."""

    # --- timeouts -------------------------------------------------------------------------------
    handshake_timeout: float = 20.0
    """Timeout for the connection preface and SETTINGS, or the first HTTP/1.1 byte. grpc-go: 120 s,
    nginx: 60 s."""

    header_timeout: float = 30.0
    """Timeout for complete headers, from their first byte. etcd: 5 min, nginx: 60 s, Apache: 20 to
    40 s."""

    keepalive_interval: float = 7200.0
    keepalive_timeout: float = 20.0
    """etcd's --grpc-keepalive-interval and -timeout. 0 disables them."""

    keepalive_min_time: float = 5.0
    """etcd's --grpc-keepalive-min-time: the minimum time between two pings from a client. An
    earlier ping is a strike. As in grpc-go, the third strike ends the connection."""

    permit_without_stream: bool = False
    """Whether ``keepalive_min_time`` also applies to clients without an open call. Otherwise, such
    clients may send a ping only every two hours (``IDLE_PING_INTERVAL_SECONDS``). etcd: false."""

    # --- HTTP/1.1 and non-gRPC HTTP/2 -----------------------------------------------------------
    max_http_header_bytes: int = 65_536
    """Maximum size of the request line and headers. nginx: 32 KiB, Go: 1 MiB."""

    max_http_body: int = 8_388_608
    """Maximum size of a request body."""

    max_pipelined: int = 16
    """Maximum number of HTTP/1.1 requests to read per connection while an earlier one is being
    handled."""

    http_idle_timeout: float = 300.0
    """Maximum time that an HTTP/1.1 connection may be idle, or a request body may not receive
    data."""

    def __init__(self, **overrides: float) -> None:
        """Raises ValueError for a value that HTTP/2 does not allow."""
        self._overrides = overrides
        for name, value in overrides.items():
            value_type = type(getattr(self, name))
            setattr(self, name, value_type(value))
        if not DEFAULT_FRAME_SIZE <= self.max_frame_size <= MAX_FRAME_SIZE:
            raise ValueError(
                f"max_frame_size {self.max_frame_size} is out of range (RFC 9113 section 6.5.2)"
            )
        for name in ("stream_window", "request_window", "connection_window"):
            value = getattr(self, name)
            if not 0 < value <= MAX_WINDOW:
                raise ValueError(f"{name} {value} is out of range (RFC 9113 section 6.9.1)")
        # No setting changes the connection window, and WINDOW_UPDATE can only increase the default.
        if self.connection_window < DEFAULT_WINDOW:
            raise ValueError(
                f"connection_window must be at least {DEFAULT_WINDOW}, not {self.connection_window}"
            )

    def with_overrides(self, **overrides: float) -> Limits:
        """Return a copy with these limits changed."""
        return Limits(**{**self._overrides, **overrides})


CALL_OVERHEAD_BYTES: Final = 8 * KIB
"""The memory that an open call uses in addition to the bytes of its request, for
``max_inflight_bytes``."""

MAX_PING_STRIKES: Final = 2  # grpc-go: the third strike ends the connection
# grpc-go: without an open call, pings may be sent every two hours.
IDLE_PING_INTERVAL_SECONDS: Final = 7200.0


class TokenBucket:
    """A token bucket: ``burst`` tokens at once, refilled at ``rate`` per second. The caller
    provides the time."""

    def __init__(self, burst: int, rate: float, now: float) -> None:
        self._burst = burst
        self._rate = rate
        self._tokens = float(burst)
        self._updated_at = now

    def try_acquire(self, now: float) -> bool:
        """Take one token. Return False if there was none."""
        tokens = self._tokens + (now - self._updated_at) * self._rate
        # Rejected attempts do not create a debt: the next token is available after 1 / rate
        # seconds.
        self._tokens = min(tokens, self._burst) - 1.0
        self._updated_at = now
        if self._tokens < 0.0:
            self._tokens = 0.0
            return False
        return True
