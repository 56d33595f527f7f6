"""Load generators for streaming methods: watches and lease keepalives."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from bench.loadgen import grpc_client
from bench.loadgen.http2_connection import BufferingResponseSink
from bench.loadgen.http2_frames import (
    RequestHeaderBlocks,
    add_grpc_prefix,
    build_request_headers,
    build_request_template,
    encode_data_frames,
    encode_stateless_headers,
    split_grpc_messages,
)
from bench.loadgen.load_generators import LoadConnectionGroup, RequestTimings, gc_disabled
from bench.loadgen.request_templates import (
    KEY_DIGITS,
    PLACEHOLDER,
    VALUE,
    RequestEncoder,
    check_put_response,
)
from bench.loadgen.socket_loop import (
    EpollLoop,
    Http2SocketChannel,
    LoadError,
    ResponseWatchdog,
    format_failures,
)
from kvorum._wire.pb import etcdserverpb as pb

EVENT_MARKER: Final = b"\xf0event\xf1"
_EVENT_PATTERN: Final = re.compile(re.escape(EVENT_MARKER) + rb"(\d{%d})" % KEY_DIGITS)
_CARRY_BYTES: Final = len(EVENT_MARKER) + KEY_DIGITS - 1

_clock = time.perf_counter


class SequenceNumberedPutSource:
    """Produces put requests whose values contain a marker and a sequence number, so that each watch
    event can be matched to the put that caused it."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = keys
        self.issued = 0
        value = EVENT_MARKER + PLACEHOLDER + VALUE[: 256 - len(EVENT_MARKER) - KEY_DIGITS]
        self._prefix, self._suffix = self._encode_put(keys[0], value).split(PLACEHOLDER)
        self._value = value
        self.max_request_size = len(self._prefix) + KEY_DIGITS + len(self._suffix) + 5
        self.min_response_size = 5

    @staticmethod
    def _encode_put(key: bytes, value: bytes) -> bytes:
        return bytes(pb.PutRequest(key=key, value=value).SerializeToString())

    def get_priming_requests(self) -> Sequence[tuple[str, bytes]]:
        return [(grpc_client.PUT, self._encode_put(b"prime", b""))]

    def create_encoder(
        self, channel_index: int, blocks: RequestHeaderBlocks, first_stream: int
    ) -> RequestEncoder:
        lead, middle, body = build_request_template(
            blocks.subsequent[grpc_client.PUT], self.max_request_size - 5
        )
        prefixes = [self._encode_put(key, self._value).split(PLACEHOLDER)[0] for key in self._keys]
        suffix = self._suffix
        count = len(prefixes)

        def encode_request(stream: int) -> bytes:
            stream_id = stream.to_bytes(4, "big")
            issued = self.issued
            self.issued = issued + 1
            prefix = prefixes[issued % count]
            return b"".join(
                (lead, stream_id, middle, stream_id, body, prefix, b"%012d" % issued, suffix)
            )

        return encode_request

    def check_response(self, stream: int, message: bytes) -> None:
        check_put_response(message)


class _WatchEventScanner:
    """Scans the raw bytes of a watch stream for the sequence numbers that
    `SequenceNumberedPutSource` embeds in its values."""

    __slots__ = ("_carry", "_on_events")

    def __init__(self, on_events: Callable[[list[bytes]], None]) -> None:
        self._on_events = on_events
        self._carry = b""

    def on_data(self, payload: bytes) -> None:
        # The bytes carried over from the previous payload are too short to contain a full match, so
        # no event is counted twice.
        chunk = self._carry + payload
        self._carry = chunk[-_CARRY_BYTES:]
        numbers = _EVENT_PATTERN.findall(chunk)
        if numbers:
            self._on_events(numbers)


class WatchFanOutLoad:
    """Writes to a set of watched keys. ``watchers`` is the number of watchers per key.

    ``window`` limits the number of outstanding puts. A put is outstanding until all of its events
    have been delivered. Latency is recorded for every event, from sending the put to receiving the
    event.
    """

    def __init__(
        self, port: int, keys: Sequence[bytes], *, watchers: int, window: int, indexed: bool
    ) -> None:
        self.loop = EpollLoop()
        self._port = port
        self._watchers = watchers
        self._window = window
        self._event_count = 0
        self._send_times: dict[bytes, float] = {}
        self._latencies: list[float] = []
        self._watch_channels: dict[int, Http2SocketChannel] = {}
        self._source = SequenceNumberedPutSource(keys)
        self._load = LoadConnectionGroup(self.loop, [port], 10, self._source, indexed)
        self._senders = list(self._load.senders.values())
        self._next_sender = 0
        self._create_watches([key for key in keys for _ in range(watchers)])

    def close(self) -> None:
        self.loop.close()

    def _create_watches(
        self, keys: Sequence[bytes], connections: int = 4, streams: int = 4
    ) -> None:
        """Create the watches and spread them over several connections. ``streams`` is the number of
        streams per connection."""
        for number in range(connections):
            channel = Http2SocketChannel(self._port)
            self.loop.add([channel])
            self._watch_channels[channel.fd] = channel
            for stream in range(streams):
                stream_keys = keys[number * streams + stream :: connections * streams]
                if stream_keys:
                    self._open_watch_stream(channel, stream_keys)

    def _open_watch_stream(self, channel: Http2SocketChannel, keys: Sequence[bytes]) -> None:
        block = encode_stateless_headers(
            build_request_headers(grpc_client.WATCH, f"127.0.0.1:{self._port}")
        )
        connection = channel.connection
        body = BufferingResponseSink()
        stream = connection.open_stream(block, body)
        for key in keys:
            create = pb.WatchCreateRequest(key=key)
            connection.send_message(
                stream, pb.WatchRequest(create_request=create).SerializeToString()
            )
        channel.start_times[stream] = _clock()
        self.loop.flush_channel(channel)
        watchdog = ResponseWatchdog()
        created = 0
        while created < len(keys):
            self._poll_during_setup(watchdog)
            messages = body.parse_complete_messages()
            created = sum(pb.WatchResponse.FromString(message).created for message in messages)
        connection.sinks[stream] = _WatchEventScanner(self._on_events)

    def _poll_during_setup(self, watchdog: ResponseWatchdog) -> None:
        for channel, _ in self.loop.poll(1.0):
            if channel.connection.failures:
                raise LoadError(format_failures(channel.connection.failures))
            self.loop.flush_channel(channel)
        watchdog.raise_if_expired(lambda: "while creating watches")

    def _on_events(self, numbers: list[bytes]) -> None:
        now = _clock()
        send_times = self._send_times
        self._event_count += len(numbers)
        self._latencies += [now - send_times[number] for number in numbers]

    def run(self, warm_up: float, seconds: float, mark: Callable[[], None]) -> RequestTimings:
        """Run the warm-up and the measurement, and then wait for the remaining events. Every
        watcher must receive each of its events exactly once."""
        with gc_disabled():
            self._run_until(_clock() + warm_up)
            self._latencies.clear()
            mark()
            started_at = _clock()
            self._run_until(started_at + seconds)
            ended_at = _clock()
            mark()
            measured = list(self._latencies)
            self._drain()
        return RequestTimings(ended_at - started_at, latencies=measured)

    def _run_until(self, deadline: float) -> None:
        watchdog = ResponseWatchdog()
        while _clock() < deadline:
            self._send_puts()
            self._poll_responses(watchdog)

    def _send_puts(self) -> None:
        source = self._source
        free = self._window - (source.issued - self._event_count // self._watchers)
        touched = set()
        for _ in range(free):
            sender = self._senders[self._next_sender % len(self._senders)]
            self._next_sender += 1
            number = b"%012d" % source.issued
            now = _clock()
            if sender.queue_requests(1, now, source.max_request_size):
                self._send_times[number] = now
                touched.add(sender.channel)
        for channel in touched:
            self.loop.flush_channel(channel)

    def _poll_responses(self, watchdog: ResponseWatchdog) -> None:
        before = self._event_count
        for channel, done in self.loop.poll(0.1):
            sender = self._load.senders.get(channel.fd)
            if sender is not None:
                self._load.record_completions(sender, done, _clock())
            elif done or channel.connection.failures:
                raise LoadError(f"a watch stream ended: {channel.connection.failures or 'OK'}")
            if channel.connection.out:
                self.loop.flush_channel(channel)
        if self._event_count > before:
            watchdog.reset()
        else:
            watchdog.raise_if_expired(lambda: f"{self._count_missing_events()} events missing")

    def _count_missing_events(self) -> int:
        return self._source.issued * self._watchers - self._event_count

    def _drain(self) -> None:
        watchdog = ResponseWatchdog()
        while self._load.in_flight or self._count_missing_events() > 0:
            self._poll_responses(watchdog)
        if self._count_missing_events():
            raise LoadError(f"{-self._count_missing_events()} events arrived more than once")
        self._load.timings = RequestTimings()


class LeaseKeepAliveLoad:
    """Renews leases on one stream per connection, with one request in flight per lease."""

    def __init__(self, port: int, leases: Sequence[Sequence[int]]) -> None:
        self.loop = EpollLoop()
        self._latencies: list[float] = []
        self._streams: dict[int, _KeepAliveStream] = {}
        block = encode_stateless_headers(
            build_request_headers(grpc_client.LEASE_KEEPALIVE, f"127.0.0.1:{port}")
        )
        for ids in leases:
            channel = Http2SocketChannel(port)
            self.loop.add([channel])
            self._streams[channel.fd] = _KeepAliveStream(channel, block, ids)

    def close(self) -> None:
        self.loop.close()

    def run(self, warm_up: float, seconds: float, mark: Callable[[], None]) -> RequestTimings:
        """Run the warm-up and the measurement, and then wait for outstanding requests to finish."""
        with gc_disabled():
            for stream in self._streams.values():
                stream.queue_renewals()
                self.loop.flush_channel(stream.channel)
            self._run_until(_clock() + warm_up)
            self._latencies.clear()
            mark()
            started_at = _clock()
            self._run_until(started_at + seconds)
            ended_at = _clock()
            mark()
            measured = list(self._latencies)
            self._drain()
        return RequestTimings(ended_at - started_at, latencies=measured)

    def _run_until(self, deadline: float) -> None:
        watchdog = ResponseWatchdog()
        while _clock() < deadline:
            self._poll_responses(watchdog, resend=True)

    def _drain(self) -> None:
        watchdog = ResponseWatchdog()
        while any(stream.channel.start_times for stream in self._streams.values()):
            self._poll_responses(watchdog, resend=False)

    def _poll_responses(self, watchdog: ResponseWatchdog, *, resend: bool) -> None:
        for channel, done in self.loop.poll(0.1):
            if done or channel.connection.failures:
                raise LoadError(f"a keepalive stream ended: {channel.connection.failures or 'OK'}")
            latencies = self._streams[channel.fd].process_responses(resend=resend)
            self._latencies += latencies
            if latencies:
                watchdog.reset()
            if channel.connection.out:
                self.loop.flush_channel(channel)
        watchdog.raise_if_expired(lambda: "keepalives in flight")


class _KeepAliveStream:
    """One keepalive stream. ``channel.start_times`` is keyed by lease ID instead of stream ID."""

    def __init__(self, channel: Http2SocketChannel, block: bytes, leases: Sequence[int]) -> None:
        self.channel = channel
        self._buffer = b""
        self._received: list[bytes] = []
        self._stream = channel.connection.open_stream(block, self)
        self._requests = dict(self._encode_requests(leases))
        self._unsent = list(leases)

    def _encode_requests(self, leases: Sequence[int]) -> Iterator[tuple[int, bytes]]:
        for lease in leases:
            message = pb.LeaseKeepAliveRequest(ID=lease).SerializeToString()
            yield lease, encode_data_frames(self._stream, add_grpc_prefix(message), end=False)

    def on_data(self, payload: bytes) -> None:
        messages, self._buffer = split_grpc_messages(self._buffer + payload)
        self._received += messages

    def queue_renewals(self) -> None:
        """Queue as many unsent renewals as flow control allows."""
        append = self.channel.connection.try_send_frame
        now = _clock()
        while self._unsent and append(self._stream, self._requests[self._unsent[-1]]):
            self.channel.start_times[self._unsent.pop()] = now

    def process_responses(self, *, resend: bool) -> list[float]:
        """Process the responses that have arrived, and return their latencies. If ``resend`` is
        set, queue another keepalive for each lease that was just renewed."""
        now = _clock()
        latencies = []
        for message in self._received:
            response = pb.LeaseKeepAliveResponse.FromString(message)
            if response.TTL <= 0:
                raise LoadError(f"lease {response.ID:x} is gone")
            latencies.append(now - self.channel.start_times.pop(response.ID))
            if resend:
                self._unsent.append(response.ID)
        self._received.clear()
        if resend and self._unsent:
            self.queue_renewals()
        return latencies
