"""Measures the duration of requests, for etcd's histograms.

This runs for every request, so it must be cheap. All writes that are applied together share one
reading of the clock, and only some reads of single keys are timed.
"""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter
from typing import Any, Final

from kvorum.common.instruments import Histogram
from kvorum.common.telemetry import ServerMetrics
from kvorum.common.types import Principal

TIMED: Final = 16
"""One in this many reads of a single key is timed. The others are counted with the same
duration."""
NOT_ASKED: Final = -1.0
"""Replaces the waiting time of a range that is part of a larger request, and is not counted as a
separate request."""

ReplyBytes = bytes | int
"""An encoded response, or only its size if it is sent in parts. It is empty if the response is an
error."""
Ended = Callable[[ReplyBytes], None]


def operation_name(kind: str) -> str:
    """Return the name of a kind of request in etcd's metrics, such as ``DeleteRange`` for
    ``delete_range``."""
    return "".join(map(str.capitalize, kind.split("_")))


class WriteTimes:
    """Measures requests that go through the log, from their proposal to their response. As in etcd,
    an error counts as a success, because the request got a response. Only a request without a
    response counts as failed.

    ``clock`` must be the clock that sets the start times of proposals.
    """

    def __init__(self, metrics: ServerMetrics, clock: Callable[[], float]) -> None:
        self._seconds = metrics.request_seconds
        self._clock = clock
        self._now = 0.0
        self._answered: dict[str, Histogram] = {}

    def begin(self) -> None:
        """Read the clock. `answered` uses this time until the next call."""
        self._now = self._clock()

    def answered(self, kind: str, started: float) -> None:
        # Finding a histogram by its labels takes longer than adding a value.
        histogram = self._answered.get(kind)
        if histogram is None:
            histogram = self._seconds.with_labels(operation_name(kind), "true")
            self._answered[kind] = histogram
        histogram.observe(self._now - started)

    def given_up(self, kind: str, seconds: float) -> None:
        """Record a request that got no response within ``seconds``, and was given up."""
        self._seconds.with_labels(operation_name(kind), "false").observe(seconds)


class ReadTimes:
    """Measures ranges, and transactions that only read. ``waited`` is the time that a range waited
    before it was executed, for example for a ReadIndex, in seconds."""

    def __init__(self, metrics: ServerMetrics) -> None:
        self._requests = metrics.request_seconds
        self._ranges = metrics.range_seconds
        self._good_requests: Histogram | None = None
        self._good_ranges: Histogram | None = None
        self._untimed = 0
        self._sample = 0.0

    def begin(self, end: bytes) -> float:
        """Start measuring a range up to ``end``. Return a value for `answered` or `failed`."""
        # Reads of a single key take almost equally long. Reading the clock would be a noticeable
        # part of each.
        if not end and self._untimed > 0:
            self._untimed -= 1
            return 0.0
        return perf_counter()

    def answered(self, began: float, end: bytes, waited: float) -> float:
        """Record a range that got its response. Return the seconds since the request arrived."""
        if began:
            seconds = perf_counter() - began
            if not end:
                # The next `TIMED` - 1 reads of a single key are counted with this duration.
                self._sample = seconds
                self._untimed = TIMED - 1
        else:
            seconds = self._sample
        if self._good_ranges is None or self._good_requests is None:
            self._good_ranges = self._ranges.with_labels("true")
            self._good_requests = self._requests.with_labels("Range", "true")
        self._good_ranges.observe(seconds)
        # etcd counts a range within a larger request in its histogram of ranges, but not in that of
        # requests.
        if waited >= 0.0:
            self._good_requests.observe(waited + seconds)
        return waited + seconds

    def failed(self, began: float, waited: float) -> None:
        """Record a range that was executed, but resulted in an error."""
        seconds = perf_counter() - began if began else self._sample
        self._ranges.with_labels("false").observe(seconds)
        if waited >= 0.0:
            self.refused(waited + seconds)

    def refused(self, waited: float) -> None:
        """Record a range that was refused before it was executed."""
        self._requests.with_labels("Range", "false").observe(waited)

    def read_txn(self) -> Ended:
        """Start measuring a transaction that only reads. Return a function that must be called with
        its response."""
        # These are infrequent enough to time each of them.
        began = perf_counter()

        def ended(answer: ReplyBytes) -> None:
            histogram = self._requests.with_labels("ReadonlyTxn", "true" if answer else "false")
            histogram.observe(perf_counter() - began)

        return ended


class TimedCaller:
    """Wraps a caller. It forwards everything, and also calls ``ended`` with the response."""

    def __init__(self, caller: Any, ended: Ended) -> None:
        self.principal: Principal = caller.principal
        self.peer: str = getattr(caller, "peer", "")
        self.caller = caller
        self.ended = ended

    def reply(self, message: bytes) -> None:
        self.caller.reply(message)
        self.ended(message)

    def fail(self, code: int, message: str) -> None:
        self.caller.fail(code, message)
        self.ended(b"")
