"""Counters, gauges and histograms, for which counting costs only one attribute increment.

They have no locks. Each one is written by only one thread (the event loop, or the worker thread
being measured), and a scrape may read a value that is slightly out of date.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf
from typing import Any, Final, Generic, TypeVar

MAX_CHILDREN: Final = 2000
"""The maximum number of label sets in a family.

Some label values come from clients (such as their API version), and clients must not be able to
fill the memory. Every gRPC method with every status code needs half of this.
"""

OVERFLOW_LABEL: Final = "other"
"""The label value of the child that all label sets beyond the limit share."""


Samples = dict[tuple[str, ...], float]
"""Values by their label values."""


class Counter:
    """A value that only increases, using ``counter.value += 1``.

    With `set_function`, a scrape reads the value from a function instead.
    """

    def __init__(self) -> None:
        self.value = 0.0
        self.source: Callable[[], float] | None = None

    def set_function(self, source: Callable[[], float]) -> None:
        """Call `source` for the value at each scrape, instead of using ``value``."""
        self.source = source

    def read(self) -> float:
        """Return the current value for a scrape."""
        return self.value if self.source is None else self.source()


class Gauge(Counter):
    """A value that can increase and decrease: ``gauge.value = n``. It also supports
    `set_function`."""


class Histogram:
    """Counts observations in buckets.

    ``bounds`` contains the upper bounds, which are inclusive. The last element of ``counts`` is an
    additional bucket for all higher values.
    """

    def __init__(self, bounds: Sequence[float]) -> None:
        assert list(bounds) == sorted(set(bounds)), f"bounds must increase: {bounds}"
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0
        self._select_bucket(0.0)

    def observe(self, value: float, n: int = 1) -> None:
        """Count `n` observations of the same value, for example for the requests in a batch."""
        # Most requests take about as long as the previous one, so try the last bucket first.
        if not self._low < value <= self._high:
            self._select_bucket(value)
        self.counts[self._bucket_index] += n
        self.sum += value * n

    def _select_bucket(self, value: float) -> None:
        """Save the bucket of ``value``, which contains values above ``_low``, up to ``_high``."""
        bounds = self.bounds
        self._bucket_index = index = bisect_left(bounds, value)
        self._low = bounds[index - 1] if index > 0 else -inf
        self._high = bounds[index] if index < len(bounds) else inf

    @property
    def count(self) -> int:
        """The number of observations."""
        return sum(self.counts)


def exponential_buckets(start: float, factor: float, count: int) -> tuple[float, ...]:
    """Return `count` bounds, each of which is `factor` times the previous one."""
    # Multiply step by step, like Prometheus' Go library. Otherwise, the last digits, which appear
    # in /metrics, would differ.
    bounds = [start]
    while len(bounds) < count:
        bounds.append(bounds[-1] * factor)
    return tuple(bounds)


# Do not use a type with a fixed number of floats, because mypyc would treat such a constant as
# undefined.
DEFAULT_BOUNDS: Final[tuple[float, ...]] = (
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)
"""Prometheus' default bounds, in seconds. They are used for the gRPC handling time."""

ChildT = TypeVar("ChildT", Counter, Gauge, Histogram)


class MetricFamily(Generic[ChildT]):
    """All metrics with the same name: one child per set of label values, or a single one without
    labels."""

    def __init__(
        self,
        kind: str,
        name: str,
        help: str,
        labels: tuple[str, ...],
        child_factory: Callable[[], ChildT],
    ) -> None:
        self.kind = kind
        self.name = name
        self.help = help
        self.labels = labels
        self._child_factory: Callable[[], ChildT] = child_factory
        self._children: dict[tuple[str, ...], ChildT] = {}
        self.generation = 0
        """Incremented when a child is added or removed.

        Otherwise, a scrape can reuse the same lines.
        """
        self.source: Callable[[], Mapping[tuple[str, ...], float]] | None = None
        # A metric without labels is included from the start, with the value 0.
        if not labels:
            self._children[()] = child_factory()

    def with_labels(self, *values: str) -> ChildT:
        """Return the child with these label values, creating it if necessary.

        If a child is used often, keep a reference to it instead of looking it up each time.
        """
        child = self._children.get(values)
        if child is None:
            child = self._add_child(values)
        return child

    def _add_child(self, values: tuple[str, ...]) -> ChildT:
        assert len(values) == len(self.labels), f"{self.name} has labels {self.labels}: {values}"
        if len(self._children) >= MAX_CHILDREN:
            values = (OVERFLOW_LABEL,) * len(self.labels)
        self.generation += 1
        return self._children.setdefault(values, self._child_factory())

    def remove(self, *values: str) -> None:
        """Remove the child with these label values, so that it is no longer included."""
        self._children.pop(values, None)
        self.generation += 1

    def set_function(self, source: Callable[[], Mapping[tuple[str, ...], float]]) -> None:
        """Take the children from `source`, which returns a mapping of label values to values.

        It is called at each scrape.
        """
        self.source = source

    def refresh(self) -> None:
        """Call the source, if there is one. A scrape does this before it reads the children."""
        if self.source is None:
            return
        samples = self.source()
        for stale in self._children.keys() - samples.keys():
            self.remove(*stale)
        for values, value in samples.items():
            child = self.with_labels(*values)
            assert isinstance(child, Counter), f"{self.name} holds no plain values"
            child.value = value

    def children(self) -> list[tuple[tuple[str, ...], ChildT]]:
        """Return the children with their label values."""
        # Return a copy, because the scrape may run in another thread.
        return list(self._children.items())


class MetricRegistry:
    """The families of one member, in the order in which they are declared. Names must be unique."""

    def __init__(self) -> None:
        self._families: dict[str, MetricFamily[Any]] = {}

    def __iter__(self) -> Iterator[MetricFamily[Any]]:
        return iter(self._families.values())

    def _register(self, family: MetricFamily[ChildT]) -> MetricFamily[ChildT]:
        assert family.name not in self._families, f"{family.name} is declared twice"
        self._families[family.name] = family
        return family

    def counter_family(self, name: str, help: str, *labels: str) -> MetricFamily[Counter]:
        return self._register(MetricFamily("counter", name, help, labels, Counter))

    def counter(self, name: str, help: str) -> Counter:
        return self.counter_family(name, help).with_labels()

    def gauge_family(self, name: str, help: str, *labels: str) -> MetricFamily[Gauge]:
        return self._register(MetricFamily("gauge", name, help, labels, Gauge))

    def gauge(self, name: str, help: str) -> Gauge:
        return self.gauge_family(name, help).with_labels()

    def register_callback_metric(
        self, kind: str, name: str, help: str, source: Callable[[], float]
    ) -> None:
        """Declare a counter or gauge without labels, whose value comes from `source` at each
        scrape."""
        self._register(MetricFamily(kind, name, help, (), Counter)).with_labels().set_function(
            source
        )

    def histogram_family(
        self, name: str, help: str, bounds: Sequence[float], *labels: str
    ) -> MetricFamily[Histogram]:
        return self._register(
            MetricFamily("histogram", name, help, labels, lambda: Histogram(bounds))
        )

    def histogram(self, name: str, help: str, bounds: Sequence[float]) -> Histogram:
        return self.histogram_family(name, help, bounds).with_labels()
