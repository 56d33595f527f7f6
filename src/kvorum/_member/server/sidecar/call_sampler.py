"""Samples clients' calls, to show who sends how much.

Examining every call would cost a tenth of the member's throughput. Instead:

- Each method counts its calls anyway.
- The callers are determined from a sample (`sampling`). If a method has at most
  `SAMPLES_PER_SECOND` calls per second, all of them are examined, and the numbers are exact.
- Large requests and responses are rare but matter most, so all of them are reported
  (`LARGE_MESSAGE_BYTES`).
- A stream counts its own messages and bytes, which are read regularly.

The samples are only collected here. `kvorum._operations.sidecar.insight.traffic_recorder` evaluates
them in the sidecar.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import random
from time import perf_counter
from typing import Any, Final

from kvorum._common.errors import Code
from kvorum._member.ipc.key_truncation import MAX_LABEL_CHARS, MAX_PREFIX_BYTES
from kvorum._member.ipc.sidecar_messages import SampledRpcRecord
from kvorum._member.server.observability.slow_requests import SlowRequest
from kvorum._member.server.observability.slow_steps import MIN_STEP_SECONDS, SlowStepTracker
from kvorum._member.server.sidecar.sampling import (
    CallSamplingSchedule,
    extract_first_key,
    has_range_end,
)
from kvorum._wire.http2.server.call import MAX_REQUEST_PREFIX_BYTES
from kvorum._wire.http2.server.grpc_method import CallCounter, GrpcMethod

MAX_STREAMS_PER_POLL: Final = 1000
"""Maximum number of streams whose counters are read at once."""
MAX_SAMPLES: Final = 10_000
"""Maximum number of samples of each kind in a report. Further ones are dropped."""
_RANGE_PATH: Final = "/etcdserverpb.KV/Range"

SampleRow = tuple[Any, ...]
"""A `SampledRpcRecord` as a plain tuple, which can be sent."""


class CallSampler:
    """Collects samples until `drain_samples` is called. ``steps`` explains where slow calls spent
    their time."""

    def __init__(self, steps: SlowStepTracker) -> None:
        self._steps = steps
        self._methods: Mapping[str, GrpcMethod] = {}
        # Finished calls of each method, as last reported.
        self._finished_counts: dict[str, int] = {}
        self._schedules: dict[CallCounter, CallSamplingSchedule] = {}
        self._streams: dict[Any, list[Any]] = {}
        """The path of each stream, and the messages and bytes that were reported."""
        self._unpolled: list[Any] = []
        self._reset_samples()

    def _reset_samples(self) -> None:
        self._sampled: list[SampleRow] = []
        self._exact: list[SampleRow] = []
        self._slow: list[SampleRow] = []

    def start_sampling(self, methods: Mapping[str, GrpcMethod]) -> None:
        """Start to sample the calls of these methods, by path. Call this before the first call."""
        # A stream is a single call, so its messages are counted instead.
        self._methods = {path: method for path, method in methods.items() if not method.streaming}
        self._finished_counts = {
            path: sum(method.handled) for path, method in self._methods.items()
        }
        for path, method in methods.items():
            method.sampler = partial(
                self._on_stream_opened if method.streaming else self._on_call_started, path
            )

    def drain_samples(
        self,
    ) -> tuple[list[SampleRow], list[SampleRow], list[SampleRow], dict[str, int]]:
        """Return and clear the sampled calls, the exactly counted calls and the slow calls. Also
        return the number of finished calls of each method."""
        self._poll_streams()
        samples = self._sampled, self._exact, self._slow
        self._reset_samples()
        finished_counts = {}
        for path, method in self._methods.items():
            total = sum(method.handled)
            if total != self._finished_counts[path]:
                finished_counts[path] = total - self._finished_counts[path]
                self._finished_counts[path] = total
        return *samples, finished_counts

    def tick(self) -> None:
        """Adapt the sampling to the rate of calls. Call this once per second."""
        for schedule in self._schedules.values():
            schedule.tick()

    # Calls

    def _on_call_started(self, path: str, call: Any, counter: CallCounter) -> Callable[[Any], None]:
        schedule = self._schedules.get(counter)
        if schedule is None:
            schedule = self._schedules[counter] = CallSamplingSchedule(counter, random)
        return partial(self._on_call_finished, path, schedule.take_sample(), perf_counter())

    def _on_call_finished(self, path: str, weight: int, started_at: float, call: Any) -> None:
        seconds = perf_counter() - started_at
        if len(self._sampled) < MAX_SAMPLES:
            steps = self._steps.get_recent_totals(seconds) if seconds >= MIN_STEP_SECONDS else []
            user, address = _get_user_and_address(call)
            record = SampledRpcRecord(
                path=path,
                user=user,
                address=address,
                key=extract_first_key(path, call.request_prefix),
                calls=weight,
                received=call.received,
                sent=call.sent,
                seconds=seconds,
                code=int(call.code),
                is_range=path == _RANGE_PATH and has_range_end(call.request_prefix),
                steps=steps,
            )
            self._sampled.append(tuple(record))

    def record_large_message(self, call: object, path: str, key: bytes, size: int) -> None:
        """Report a request or a response of ``size`` bytes, which is at least
        `LARGE_MESSAGE_BYTES`. ``key`` is its first key."""
        if len(self._exact) < MAX_SAMPLES:
            user, address = _get_user_and_address(call)
            record = SampledRpcRecord(
                path=path,
                user=user,
                address=address,
                key=key[: MAX_PREFIX_BYTES + 1],
                calls=0,
                received=size,
                sent=0,
            )
            self._exact.append(tuple(record))

    def record_slow_request(self, slow: SlowRequest, steps: Sequence[tuple[str, float]]) -> None:
        """Report a call that was slow enough to be logged."""
        call: Any = slow.call
        request = (
            b""
            if slow.request is None
            else slow.request.SerializeToString()[:MAX_REQUEST_PREFIX_BYTES]
        )
        if slow.waited is not None:
            read_seconds = slow.seconds - slow.waited
            steps = [("waiting to be up to date", slow.waited), ("reading", read_seconds), *steps]
        if len(self._slow) < MAX_SAMPLES:
            user, address = _get_user_and_address(call)
            record = SampledRpcRecord(
                path=call.path,
                user=user,
                address=address,
                key=extract_first_key(call.path, request),
                calls=1,
                received=0,
                sent=0,
                seconds=slow.seconds,
                code=int(Code.OK if slow.response_size else call.code),
                is_range=call.path == _RANGE_PATH and has_range_end(request),
                steps=list(steps),
            )
            self._slow.append(tuple(record))

    # Streams

    def _on_stream_opened(
        self, path: str, call: Any, counter: CallCounter
    ) -> Callable[[Any], None]:
        counter.next_sample = counter.started + 1  # every stream is sampled
        self._streams[call] = [path, 0, 0]
        return self._on_stream_closed

    def _on_stream_closed(self, call: Any) -> None:
        self._record_stream_traffic(call, self._streams.pop(call), int(call.code))

    def _poll_streams(self) -> None:
        if not self._unpolled:
            self._unpolled = list(self._streams)
        polled = self._unpolled[-MAX_STREAMS_PER_POLL:]
        del self._unpolled[-MAX_STREAMS_PER_POLL:]
        for call in polled:
            # Streams that have ended since this list was made were reported by `_on_stream_closed`.
            stream = self._streams.get(call)
            if stream is not None:
                self._record_stream_traffic(call, stream, Code.OK)

    def _record_stream_traffic(self, call: Any, stream: list[Any], code: int) -> None:
        """Report what was transferred since the last poll. Each message from the client counts as
        a call."""
        path, messages, size = stream
        stream[1:] = call.messages, call.received + call.sent
        new_messages, new_bytes = call.messages - messages, stream[2] - size
        if (new_messages or new_bytes or code) and len(self._exact) < MAX_SAMPLES:
            user, address = _get_user_and_address(call)
            record = SampledRpcRecord(
                path=path,
                user=user,
                address=address,
                key=extract_first_key(path, call.request_prefix),
                calls=new_messages,
                received=new_bytes,
                sent=0,
                code=int(code),
            )
            self._exact.append(tuple(record))


def _get_user_and_address(call: Any) -> tuple[str, str]:
    """Return the user and the address. The port is left out, because it is different for each
    connection."""
    address = getattr(call, "peer", "").rpartition(":")[0].strip("[]")
    return call.principal.user[:MAX_LABEL_CHARS], address[:MAX_LABEL_CHARS]
