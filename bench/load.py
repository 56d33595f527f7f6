"""The two ways to offer load: closed loop (n requests always in flight) and open loop (a rate)."""

from __future__ import annotations

import gc
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from bench.connection import ResponseBody, StreamFailure
from bench.frames import FRAME_HEADER, EncodedHeaders
from bench.secure import get_auth_token
from bench.sources import RequestEncoder, RequestSource
from bench.wire import Channel, EpollLoop, LoadError, ResponseWatchdog, format_failures

VALIDATE_EVERY_NTH: Final = 1000
"""Of so many stream ids on a connection, one has its reply looked at."""

FRAME_HEADERS_BYTES: Final = 2 * FRAME_HEADER.size

MAX_PENDING_REQUESTS: Final = 50_000
"""Bound of the requests an open loop keeps waiting before it gives up."""

_clock = time.perf_counter


@dataclass(slots=True)
class RequestTimings:
    """What became of the measured requests. ``start_times`` and ``latencies`` are in seconds."""

    seconds: float = 0.0
    start_times: list[float] = field(default_factory=list)
    latencies: list[float] = field(default_factory=list)
    streams: list[int] = field(default_factory=list)

    def clear(self) -> None:
        self.start_times.clear()
        self.latencies.clear()
        self.streams.clear()


class RequestSender:
    """A wire with the maker of its requests."""

    __slots__ = ("channel", "make_request", "next_sample_id", "sampled_streams")

    def __init__(self, channel: Channel, make_request: RequestEncoder) -> None:
        self.channel = channel
        self.make_request = make_request
        self.next_sample_id = channel.connection.next_stream_id
        self.sampled_streams: set[int] = set()

    def queue_requests(self, requests: int, started_at: float, size: int) -> int:
        """Put up to ``requests`` requests into the connection's output, as its window allows.

        Each is one HEADERS and one DATA frame, the latter with at most ``size`` bytes. Returns how
        many. The caller sends.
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
            connection.sinks[stream] = ResponseBody()
            self.sampled_streams.add(stream)
        data_bytes = 0
        for _ in range(requests):
            request = make_request(stream)
            append(request)
            start_times[stream] = started_at
            stream += 2
            # All but the two frame heads and the header block, whose length comes first.
            data_bytes += len(request) - FRAME_HEADERS_BYTES - from_bytes(request[:3], "big")
        connection.next_stream_id = stream
        connection.window -= data_bytes
        return requests


class LoadSession:
    """Connections that are ready to send one source's requests.

    ``ok_count`` counts all OK replies since the start and ``failures`` keeps the other ones; a caller
    that does not expect any leaves ``strict``, which turns the first into a LoadError. The wires go
    to the ``ports`` in turn.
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
        blocks = EncodedHeaders(
            [path for path, _ in priming_requests],
            authority,
            indexed=indexed,
            token=get_auth_token(ports[0]),
        )
        self.senders = {}
        for index in range(connections):
            channel = Channel(ports[index % len(ports)])
            loop.add([channel])
            make_request = source.create_encoder(index, blocks, 1 + 2 * len(priming_requests))
            self._prime_connection(channel, blocks, priming_requests)
            self.senders[channel.fd] = RequestSender(channel, make_request)
            self._received_offset -= channel.connection.received_bytes

    def close(self) -> None:
        for sender in self.senders.values():
            self.loop.remove(sender.channel)
            sender.channel.close()
        self.senders.clear()

    def _prime_connection(
        self,
        channel: Channel,
        blocks: EncodedHeaders,
        priming_requests: Sequence[tuple[str, bytes]],
    ) -> None:
        """One request per method, waited for, which also fills the peer's header table."""
        connection = channel.connection
        for path, message in priming_requests:
            body = ResponseBody()
            stream = connection.send_unary_request(blocks.first[path], message, body)
            channel.start_times[stream] = _clock()
            self._wait_for_response(channel, stream)
            if len(body.parse_messages()) != 1:
                raise LoadError(f"{path} was not answered with one message")
            connection.discard_stream(stream)

    def _wait_for_response(self, channel: Channel, stream: int) -> None:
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
        """Requests in flight."""
        return sum(len(sender.channel.start_times) for sender in self.senders.values())

    def record_completions(self, sender: RequestSender, done: list[int], now: float) -> int:
        """Note finished requests, good and bad; returns how many."""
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

    def _record_failures(self, channel: Channel) -> int:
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

    def _check_sampled_responses(self, sender: RequestSender, done: list[int]) -> None:
        for stream in sender.sampled_streams.intersection(done):
            sender.sampled_streams.remove(stream)
            sink = sender.channel.connection.sinks.pop(stream)
            assert isinstance(sink, ResponseBody)
            messages = sink.parse_messages()
            if len(messages) != 1:
                raise LoadError(f"a reply of {len(messages)} messages to a unary call")
            self.source.check_response(stream, messages[0])

    def verify_received_bytes(self) -> None:
        """All replies together must have had as many bytes as that number of good ones has."""
        received = self._received_offset
        received += sum(
            sender.channel.connection.received_bytes for sender in self.senders.values()
        )
        if received < self.ok_count * self._min_response_size:
            raise LoadError(f"{self.ok_count} OK replies had only {received} bytes of messages")


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Without the garbage collector, whose pauses would be counted as the server's."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


class ClosedLoopGenerator:
    """Keeps ``depth`` requests in flight on every connection."""

    def __init__(self, load: LoadSession, depth: int) -> None:
        self._load = load
        self._free_slots = dict.fromkeys(load.senders, depth)
        self._budget = 0

    def run(
        self, warm_up: float, seconds: float, mark: Callable[[], None] = lambda: None
    ) -> RequestTimings:
        """Warm up, measure, wait for what is in flight. ``mark`` is called at both ends."""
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
        """Send so many requests as fast as they are answered, and wait for all. No more are sent
        when it takes too long."""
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
        """Turn until the deadline; returns the time."""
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

    def _queue_requests(self, sender: RequestSender, now: float) -> None:
        """Send as many requests as this lane owes, has budget for and has credit for."""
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
    """Sends ``rate`` requests a second, evenly, whatever the server does.

    A request's latency counts from the moment it was due, so that a stall is seen by all requests
    that fell into it. ``send_delays`` holds how much later than due each was really sent.
    """

    def __init__(self, load: LoadSession, rate: float) -> None:
        if rate <= 0:
            raise ValueError("the rate must be above zero")
        self._load = load
        self._rate = rate
        self._senders = list(load.senders.values())
        self._backlog: deque[float] = deque()
        self._next_sender = 0
        self._sent = 0
        self._due_count = 0
        self._started_at = 0.0
        self.send_delays: list[float] = []
        self.on_other_channel: Callable[[Channel, list[int]], None] | None = None

    def run(
        self, warm_up: float, seconds: float, mark: Callable[[], None] = lambda: None
    ) -> RequestTimings:
        """Warm up, measure, wait for what is in flight."""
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
        """Send and receive until ``is_done`` says so; it is asked at least every millisecond."""
        watchdog = ResponseWatchdog()
        while not is_done():
            self._send_due_requests()
            self._receive_responses(watchdog)
        self._send_due_requests()

    def drain(self) -> RequestTimings:
        """Wait for all replies; returns all requests since the start."""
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
                raise LoadError(
                    f"more than {MAX_PENDING_REQUESTS} requests wait: the server is overloaded"
                )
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
    """The part of a record whose requests began in [began, ended)."""
    rows = zip(timings.start_times, timings.latencies, timings.streams, strict=True)
    selected = [row for row in rows if started_at <= row[0] < ended_at]
    return RequestTimings(
        ended_at - started_at,
        [row[0] for row in selected],
        [row[1] for row in selected],
        [row[2] for row in selected],
    )
