"""Load generators: closed loop (fixed concurrency) and open loop (fixed rate)."""

from __future__ import annotations

import gc
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from bench.loadgen.http2_connection import BufferingResponseSink, StreamFailure
from bench.loadgen.http2_frames import FRAME_HEADER, RequestHeaderBlocks
from bench.loadgen.request_templates import RequestEncoder, RequestSource
from bench.loadgen.socket_loop import (
    EpollLoop,
    Http2SocketChannel,
    LoadError,
    ResponseWatchdog,
    format_failures,
)
from bench.loadgen.tls_and_auth import get_auth_token

VALIDATE_EVERY_NTH: Final = 1000
"""Only every Nth response on each connection is decoded and validated."""

FRAME_HEADERS_BYTES: Final = 2 * FRAME_HEADER.size

MAX_PENDING_REQUESTS: Final = 50_000
"""An open-loop run fails if more than this many requests are pending."""

_clock = time.perf_counter


@dataclass(slots=True)
class RequestTimings:
    """The start times, latencies and stream IDs of the measured requests. Times are in seconds."""

    seconds: float = 0.0
    start_times: list[float] = field(default_factory=list)
    latencies: list[float] = field(default_factory=list)
    streams: list[int] = field(default_factory=list)

    def clear(self) -> None:
        self.start_times.clear()
        self.latencies.clear()
        self.streams.clear()


class ChannelRequestSender:
    """A channel and the function that encodes its requests."""

    __slots__ = ("channel", "make_request", "next_sample_id", "sampled_streams")

    def __init__(self, channel: Http2SocketChannel, make_request: RequestEncoder) -> None:
        self.channel = channel
        self.make_request = make_request
        self.next_sample_id = channel.connection.next_stream_id
        self.sampled_streams: set[int] = set()

    def queue_requests(self, requests: int, started_at: float, size: int) -> int:
        """Queue up to ``requests`` requests, as flow control allows. Return how many were queued.

        Each request consists of a HEADERS frame and a DATA frame of at most ``size`` bytes. The
        caller must flush the channel.
        """
        connection = self.channel.connection
        if connection.window < requests * size:
            requests = connection.window // size
        if requests <= 0:
            return 0
        append = connection.out.append
        make_request = self.make_request
        from_bytes = int.from_bytes
        start_times = self.channel.start_times
        stream = connection.next_stream_id
        if stream >= self.next_sample_id:
            self.next_sample_id = stream + 2 * VALIDATE_EVERY_NTH
            connection.sinks[stream] = BufferingResponseSink()
            self.sampled_streams.add(stream)
        data_bytes = 0
        for _ in range(requests):
            request = make_request(stream)
            append(request)
            start_times[stream] = started_at
            stream += 2
            # Only the DATA payload counts toward flow control. The first three bytes of the request
            # hold the length of its header block.
            data_bytes += len(request) - FRAME_HEADERS_BYTES - from_bytes(request[:3], "big")
        connection.next_stream_id = stream
        connection.window -= data_bytes
        return requests


class LoadConnectionGroup:
    """A group of connections that share one request source and collect their results together.

    ``ok_count`` is the number of successful requests, and ``failures`` lists the failed ones. If
    ``strict`` is set, the first failure raises LoadError. Connections are assigned to ``ports`` in
    round-robin order.
    """

    def __init__(
        self,
        loop: EpollLoop,
        ports: Sequence[int],
        connections: int,
        source: RequestSource,
        indexed: bool,
    ) -> None:
        self.loop = loop
        self.source = source
        self.ok_count = 0
        self.strict = True
        self.failures: list[StreamFailure] = []
        self.timings = RequestTimings()
        self._received_offset = 0
        self._min_response_size = source.min_response_size
        priming_requests = source.get_priming_requests()
        authority = f"127.0.0.1:{ports[0]}"
        blocks = RequestHeaderBlocks(
            [path for path, _ in priming_requests],
            authority,
            indexed=indexed,
            token=get_auth_token(ports[0]),
        )
        self.senders = {}
        for index in range(connections):
            channel = Http2SocketChannel(ports[index % len(ports)])
            loop.add([channel])
            make_request = source.create_encoder(index, blocks, 1 + 2 * len(priming_requests))
            self._prime_connection(channel, blocks, priming_requests)
            self.senders[channel.fd] = ChannelRequestSender(channel, make_request)
            self._received_offset -= channel.connection.received_bytes

    def close(self) -> None:
        for sender in self.senders.values():
            self.loop.remove(sender.channel)
            sender.channel.close()
        self.senders.clear()

    def _prime_connection(
        self,
        channel: Http2SocketChannel,
        blocks: RequestHeaderBlocks,
        priming_requests: Sequence[tuple[str, bytes]],
    ) -> None:
        """Send one request for each method and wait for the response. This fills the server's HPACK
        table."""
        connection = channel.connection
        for path, message in priming_requests:
            body = BufferingResponseSink()
            stream = connection.send_unary_request(blocks.first[path], message, body)
            channel.start_times[stream] = _clock()
            self._wait_for_response(channel, stream)
            if len(body.parse_messages()) != 1:
                raise LoadError(f"{path} did not return exactly one message")
            connection.discard_stream(stream)

    def _wait_for_response(self, channel: Http2SocketChannel, stream: int) -> None:
        watchdog = ResponseWatchdog()
        self.loop.flush_channel(channel)
        while channel.start_times:
            for ready, done in self.loop.poll(1.0):
                self.loop.flush_channel(ready)
                if ready is channel and done:
                    del channel.start_times[stream]
            if channel.connection.failures:
                raise LoadError(format_failures(channel.connection.failures))
            watchdog.raise_if_expired(lambda: "while connecting")

    @property
    def in_flight(self) -> int:
        """The number of requests in flight."""
        return sum(len(sender.channel.start_times) for sender in self.senders.values())

    def record_completions(self, sender: ChannelRequestSender, done: list[int], now: float) -> int:
        """Record the requests that have completed or failed, and return how many there were."""
        channel = sender.channel
        pop = channel.start_times.pop
        timings = self.timings
        start_times = [pop(stream) for stream in done]
        timings.start_times += start_times
        timings.latencies += [now - start for start in start_times]
        timings.streams += done
        finished = len(done)
        self.ok_count += finished
        if sender.sampled_streams:
            self._check_sampled_responses(sender, done)
        if channel.connection.failures:
            finished += self._record_failures(channel)
        return finished

    def _record_failures(self, channel: Http2SocketChannel) -> int:
        failures = channel.connection.failures
        self.failures += failures
        for failure in failures:
            if channel.start_times.pop(failure.stream, None) is None:
                raise LoadError(f"a failure on stream {failure.stream}, which is not open")
        count = len(failures)
        failures.clear()
        if self.strict:
            raise LoadError(format_failures(self.failures))
        return count

    def _check_sampled_responses(self, sender: ChannelRequestSender, done: list[int]) -> None:
        for stream in sender.sampled_streams.intersection(done):
            sender.sampled_streams.remove(stream)
            sink = sender.channel.connection.sinks.pop(stream)
            assert isinstance(sink, BufferingResponseSink)
            messages = sink.parse_messages()
            if len(messages) != 1:
                raise LoadError(f"received {len(messages)} messages for a unary call")
            self.source.check_response(stream, messages[0])

    def verify_received_bytes(self) -> None:
        """Check that the total response size is plausible for the number of OK responses."""
        received = self._received_offset
        received += sum(
            sender.channel.connection.received_bytes for sender in self.senders.values()
        )
        if received < self.ok_count * self._min_response_size:
            raise LoadError(f"{self.ok_count} OK replies had only {received} bytes of messages")


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable the garbage collector, whose pauses would be counted as server latency."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


class ClosedLoopGenerator:
    """Keeps ``depth`` requests in flight on every connection."""

    def __init__(self, load: LoadConnectionGroup, depth: int) -> None:
        self._load = load
        self._free_slots = dict.fromkeys(load.senders, depth)
        self._budget = 0

    def run(
        self, warm_up: float, seconds: float, mark: Callable[[], None] = lambda: None
    ) -> RequestTimings:
        """Run the warm-up and the measurement, and then wait for outstanding requests to finish.
        ``mark`` is called at the start and end of the measurement."""
        load = self._load
        with gc_disabled():
            self._budget = 2**62
            self._run_until(_clock() + warm_up)
            load.timings.clear()
            mark()
            started_at = _clock()
            ended_at = self._run_until(started_at + seconds)
            mark()
            timings = load.timings
            load.timings = RequestTimings()
            self._budget = 0
            self._drain()
        timings.seconds = ended_at - started_at
        load.verify_received_bytes()
        return timings

    def send_requests(self, requests: int, max_seconds: float = math.inf) -> RequestTimings:
        """Send a fixed number of requests as fast as possible, and wait for the responses. Stop
        sending after ``max_seconds``."""
        load = self._load
        started_at = _clock()
        self._budget = requests
        self._drain(started_at + max_seconds)
        timings = load.timings
        load.timings = RequestTimings()
        timings.seconds = _clock() - started_at
        load.verify_received_bytes()
        return timings

    def _run_until(self, deadline: float) -> float:
        """Generate load until the deadline, and return the current time."""
        watchdog = ResponseWatchdog()
        self._fill_pipelines()
        now = _clock()
        while now < deadline:
            self._poll_and_refill(watchdog, deadline - now)
            now = _clock()
        return now

    def _drain(self, deadline: float = math.inf) -> None:
        watchdog = ResponseWatchdog()
        self._fill_pipelines()
        while self._budget or self._load.in_flight:
            self._poll_and_refill(watchdog, 1.0)
            if _clock() > deadline:
                self._budget = 0

    def _fill_pipelines(self) -> None:
        for sender in self._load.senders.values():
            self._queue_requests(sender, _clock())
            self._load.loop.flush_channel(sender.channel)

    def _queue_requests(self, sender: ChannelRequestSender, now: float) -> None:
        """Queue as many requests as possible without exceeding the connection's concurrency limit,
        the number of requests left to send, or the flow-control window."""
        fd = sender.channel.fd
        count = min(self._free_slots[fd], self._budget)
        sent = sender.queue_requests(count, now, self._load.source.max_request_size)
        self._free_slots[fd] -= sent
        self._budget -= sent

    def _poll_and_refill(self, watchdog: ResponseWatchdog, timeout: float) -> None:
        load = self._load
        senders = load.senders
        free_slots = self._free_slots
        progress = False
        for channel, done in load.loop.poll(min(timeout, 1.0)):
            sender = senders[channel.fd]
            now = _clock()
            if done or channel.connection.failures:
                free_slots[channel.fd] += load.record_completions(sender, done, now)
                progress = True
            if free_slots[channel.fd]:
                self._queue_requests(sender, now)
            if channel.connection.out:
                load.loop.flush_channel(channel)
        if progress:
            watchdog.reset()
        else:
            watchdog.raise_if_expired(lambda: f"{load.in_flight} requests in flight")


class OpenLoopGenerator:
    """Sends ``rate`` evenly spaced requests per second, regardless of how fast the server is.

    Latency is measured from each request's scheduled send time, so a stall affects every request
    that should have been sent during the stall. ``send_delays`` records how late each request was
    actually sent.
    """

    def __init__(self, load: LoadConnectionGroup, rate: float) -> None:
        if rate <= 0:
            raise ValueError("the rate must be positive")
        self._load = load
        self._rate = rate
        self._senders = list(load.senders.values())
        self._backlog: deque[float] = deque()
        self._next_sender = 0
        self._sent = 0
        self._due_count = 0
        self._started_at = 0.0
        self.send_delays: list[float] = []
        self.on_other_channel: Callable[[Http2SocketChannel, list[int]], None] | None = None

    def run(
        self, warm_up: float, seconds: float, mark: Callable[[], None] = lambda: None
    ) -> RequestTimings:
        """Run the warm-up and the measurement, and then wait for outstanding requests to finish."""
        with gc_disabled():
            self.start()
            self.run_for(warm_up)
            mark()
            started_at = _clock()
            self.run_for(seconds)
            ended_at = _clock()
            mark()
            timings = self.drain()
        return filter_by_start_time(timings, started_at, ended_at)

    def start(self) -> None:
        self._started_at = _clock()

    def run_for(self, seconds: float) -> None:
        deadline = _clock() + seconds
        self.run_until(lambda: _clock() >= deadline)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Generate load until ``is_done`` returns true. The callback is polled at least once per
        millisecond."""
        watchdog = ResponseWatchdog()
        while not is_done():
            self._send_due_requests()
            self._receive_responses(watchdog)
        self._send_due_requests()

    def drain(self) -> RequestTimings:
        """Wait for all responses, and return the timings of all requests since the start."""
        load = self._load
        watchdog = ResponseWatchdog()
        while load.in_flight or self._backlog:
            self._send_backlog(_clock())
            self._receive_responses(watchdog)
        timings = load.timings
        load.timings = RequestTimings()
        load.verify_received_bytes()
        return timings

    def _send_due_requests(self) -> None:
        now = _clock()
        due = int((now - self._started_at) * self._rate)
        if due > self._due_count:
            started_at = self._started_at
            self._backlog.extend(started_at + n / self._rate for n in range(self._due_count, due))
            self._due_count = due
            if len(self._backlog) + self._load.in_flight > MAX_PENDING_REQUESTS:
                raise LoadError(f"more than {MAX_PENDING_REQUESTS} pending: server overloaded")
            self._send_backlog(now)

    def _send_backlog(self, now: float) -> None:
        backlog = self._backlog
        size = self._load.source.max_request_size
        touched = set()
        while backlog:
            sender = self._senders[self._next_sender % len(self._senders)]
            if not sender.queue_requests(1, backlog[0], size):
                break
            self._next_sender += 1
            touched.add(sender.channel)
            self.send_delays.append(now - backlog.popleft())
        for channel in touched:
            self._load.loop.flush_channel(channel)

    def _receive_responses(self, watchdog: ResponseWatchdog) -> None:
        load = self._load
        due = self._started_at + (self._due_count + 1) / self._rate
        timeout = min(0.001, due - _clock())
        if not load.loop.wait_readable(timeout):
            if load.in_flight:
                watchdog.raise_if_expired(lambda: f"{load.in_flight} requests in flight")
            return
        watchdog.reset()
        for channel, done in load.loop.poll(0):
            sender = load.senders.get(channel.fd)
            if sender is not None:
                load.record_completions(sender, done, _clock())
            elif self.on_other_channel is not None:
                self.on_other_channel(channel, done)
            if channel.connection.out:
                load.loop.flush_channel(channel)


def filter_by_start_time(
    timings: RequestTimings, started_at: float, ended_at: float
) -> RequestTimings:
    """Return the timings of the requests that started in [started_at, ended_at)."""
    rows = zip(timings.start_times, timings.latencies, timings.streams, strict=True)
    selected = [row for row in rows if started_at <= row[0] < ended_at]
    return RequestTimings(
        ended_at - started_at,
        [row[0] for row in selected],
        [row[1] for row in selected],
        [row[2] for row in selected],
    )
