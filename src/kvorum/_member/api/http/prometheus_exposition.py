"""Serve metrics in Prometheus' text format, and provide a collector for applications that embed a
member.

The text is created here instead of by prometheus-client, because scrapes run on the event loop that
serves requests. A page of 1,700 lines takes one millisecond this way, and twenty with the library's
objects.
"""

from __future__ import annotations

import os
import resource
import sys
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.clocks import boottime
from kvorum._common.current_process import read_proc_stat, read_resident_bytes
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.metrics.types import Counter, Histogram, MetricFamily, MetricRegistry
from kvorum._member.api.http.handler_utils import parse_query
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse, accepts_gzip

if TYPE_CHECKING:
    from prometheus_client.core import Metric

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores"
COMPRESSION_LEVEL: Final = 1
"""zlib's fastest level. It compresses 160 KB in 0.3 ms to one fifteenth of the size."""
GZIP_WBITS: Final = 31
"""zlib's ``wbits`` value for the gzip format."""
ChildMetric = Counter | Histogram


class PrometheusTextRenderer:
    """Renders registries as text. The parts of lines that do not change between scrapes are
    cached."""

    def __init__(self, registries: Iterable[MetricRegistry]) -> None:
        self._registries = tuple(registries)
        self._row_cache: dict[str, tuple[int, list[tuple[list[str], ChildMetric]]]] = {}

    def render(self, names: Collection[str] = ()) -> bytes:
        """Return the registries in text format 0.0.4. With `names`, return just the families or
        samples with these names."""
        families = [family for registry in self._registries for family in registry]
        families.sort(key=lambda family: family.name)
        lines: list[str] = []
        for family in families:
            if not names or not set(names).isdisjoint(_get_sample_names(family)):
                self._render_family(family, lines)
        return "".join(lines).encode()

    def _render_family(self, family: MetricFamily[Any], lines: list[str]) -> None:
        # This must come first, because it may add metrics, which changes ``generation``.
        family.refresh()
        cached = self._row_cache.get(family.name)
        if cached is None or cached[0] != family.generation:
            cached = self._row_cache[family.name] = (family.generation, _build_metric_rows(family))
        rows = cached[1]
        if not rows:
            return
        lines.append(f"# HELP {family.name} {_escape_help(family.help)}\n")
        lines.append(f"# TYPE {family.name} {family.kind}\n")
        for prefixes, child in rows:
            if isinstance(child, Histogram):
                _render_histogram(prefixes, child, lines)
            else:
                lines.append(f"{prefixes[0]}{format_sample_value(child.read())}\n")


def _build_metric_rows(family: MetricFamily[Any]) -> list[tuple[list[str], ChildMetric]]:
    children = sorted(family.children(), key=lambda item: item[0])
    return [(_build_sample_prefixes(family, labels, child), child) for labels, child in children]


def _get_sample_names(family: MetricFamily[Any]) -> tuple[str, ...]:
    name = family.name
    if family.kind == "histogram":
        return (name, f"{name}_bucket", f"{name}_sum", f"{name}_count")
    return (name,)


def _build_sample_prefixes(
    family: MetricFamily[Any], labels: tuple[str, ...], child: ChildMetric
) -> list[str]:
    """Return the text before each number of a metric: one for a counter or gauge. A histogram has
    one for each bucket, the sum and the count. As in Go's library, labels are sorted by name, and
    ``le`` comes last."""
    sorted_labels = sorted(zip(family.labels, labels, strict=True))
    pairs = [f'{name}="{_escape_label(value)}"' for name, value in sorted_labels]
    if not isinstance(child, Histogram):
        return [_format_sample_prefix(family.name, pairs)]
    bounds = [*map(format_go_float, child.bounds), "+Inf"]
    prefixes = [
        _format_sample_prefix(f"{family.name}_bucket", [*pairs, f'le="{bound}"'])
        for bound in bounds
    ]
    return [
        *prefixes,
        _format_sample_prefix(f"{family.name}_sum", pairs),
        _format_sample_prefix(f"{family.name}_count", pairs),
    ]


def _format_sample_prefix(name: str, pairs: list[str]) -> str:
    return f"{name}{{{','.join(pairs)}}} " if pairs else f"{name} "


def _render_histogram(prefixes: list[str], child: Histogram, lines: list[str]) -> None:
    total = 0
    for prefix, count in zip(prefixes, child.counts, strict=False):
        # In Prometheus' format, each bucket includes the previous ones.
        total += count
        lines.append(f"{prefix}{total}\n")
    lines.append(f"{prefixes[-2]}{format_sample_value(child.sum)}\n")
    lines.append(f"{prefixes[-1]}{total}\n")


def _escape_help(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


def _escape_label(text: str) -> str:
    return _escape_help(text).replace('"', r"\"")


def format_sample_value(value: float) -> str:
    if isinstance(value, int):
        return str(value)
    if value.is_integer() and abs(value) < 1e15:
        return str(int(value))
    if value != value:
        return "NaN"
    if value in (float("inf"), float("-inf")):
        return "+Inf" if value > 0 else "-Inf"
    return repr(value)


def format_go_float(value: float) -> str:
    """Format a number like Go's ``%g``, with an exponent from a million on. Prometheus treats the
    label ``le`` as text, so it must match etcd's exactly."""
    # Imported at the first scrape, for a faster start.
    from decimal import Decimal

    _, digits, exponent = Decimal(repr(value)).normalize().as_tuple()
    assert isinstance(exponent, int)
    assert value > 0, value
    power = len(digits) + exponent - 1
    if -4 <= power < 6:
        return f"{Decimal(repr(value)).normalize():f}"
    text = "".join(map(str, digits))
    mantissa = f"{text[0]}.{text[1:]}" if len(text) > 1 else text
    return f"{mantissa}e{power:+03d}"


class MetricsHandler:
    """Serves /metrics for any HTTP method, compressed if the client accepts that. As in other
    Prometheus libraries, ``name[]`` in the query selects families."""

    def __init__(self, telemetry: MemberMetricGroups) -> None:
        registry = MetricRegistry()
        requests = registry.counter_family(
            "promhttp_metric_handler_requests_total", "Scrapes by status code.", "code"
        )
        # As with Go's library, all three lines exist from the first scrape on.
        self._successful_scrapes, _, _ = (
            requests.with_labels(code) for code in ("200", "500", "503")
        )
        registry.gauge("promhttp_metric_handler_requests_in_flight", "Scrapes being served.")
        self.registries = [telemetry.registry, build_process_metrics(), registry]
        self._renderer = PrometheusTextRenderer(self.registries)

    def handle(self, request: HttpRequest) -> HttpResponse:
        names = parse_query(request).get("name[]", [])
        body = self._renderer.render(names)
        self._successful_scrapes.value += 1
        headers = [("Content-Type", CONTENT_TYPE)]
        if accepts_gzip(request.header("accept-encoding")):
            headers.append(("Content-Encoding", "gzip"))
            body = zlib.compress(body, COMPRESSION_LEVEL, GZIP_WBITS)
        return HttpResponse(200, body, headers)


class PrometheusCollector:
    """Adds a member's metrics to the prometheus-client registry of the application that embeds it.

    Example::

        prometheus_client.REGISTRY.register(PrometheusCollector(member.telemetry.registry))
    """

    def __init__(self, registry: MetricRegistry) -> None:
        self._registry = registry

    def collect(self) -> Iterator[Metric]:
        from prometheus_client.core import Metric

        for family in self._registry:
            family.refresh()
            metric = Metric(family.name, family.help, family.kind)
            for labels, child in family.children():
                label_values = dict(zip(family.labels, labels, strict=True))
                if isinstance(child, Histogram):
                    _add_histogram(metric, family.name, label_values, child)
                else:
                    metric.add_sample(family.name, label_values, child.read())
            yield metric


def _add_histogram(metric: Metric, name: str, labels: dict[str, str], child: Histogram) -> None:
    total = 0
    for bound, count in zip(
        [*map(format_go_float, child.bounds), "+Inf"], child.counts, strict=True
    ):
        total += count
        metric.add_sample(f"{name}_bucket", {**labels, "le": bound}, total)
    metric.add_sample(f"{name}_sum", labels, child.sum)
    metric.add_sample(f"{name}_count", labels, total)


def build_process_metrics() -> MetricRegistry:
    """Return the metrics that Prometheus' Go library has for every process, as far as Linux
    provides them."""
    registry = MetricRegistry()
    add = registry.register_callback_metric
    add("counter", "process_cpu_seconds_total", "CPU time, user and system.", time.process_time)
    add("gauge", "process_max_fds", "Limit of open file descriptors.", get_soft_rlimit)
    add("gauge", "process_open_fds", "Open file descriptors.", count_open_fds)
    add("gauge", "process_resident_memory_bytes", "Memory in use.", read_resident_bytes)
    add(
        "gauge", "process_virtual_memory_bytes", "Address space in use.", _read_virtual_memory_bytes
    )
    get_max_bytes = partial(get_soft_rlimit, resource.RLIMIT_AS)
    add("gauge", "process_virtual_memory_max_bytes", "Limit of address space.", get_max_bytes)
    # Computed once, because it would change slightly whenever the system clock is adjusted.
    started_at = _get_process_start_time()
    add("gauge", "process_start_time_seconds", "Unix time of the start.", lambda: started_at)
    for direction, field in (("receive", "InOctets"), ("transmit", "OutOctets")):
        text = f"Bytes over the network ({direction}), of all processes in this network namespace."
        add(
            "counter",
            f"process_network_{direction}_bytes_total",
            text,
            _make_network_bytes_reader(field),
        )
    return registry


def count_open_fds() -> float:
    try:
        # Listing the directory opens another descriptor.
        return len(os.listdir("/proc/self/fd")) - 1
    except OSError:
        return 0


def get_soft_rlimit(resource_id: int = resource.RLIMIT_NOFILE) -> float:
    """Return the system's limit for this process, by default the limit of open files."""
    soft = resource.getrlimit(resource_id)[0]
    return float("inf") if soft == resource.RLIM_INFINITY else soft


def _read_virtual_memory_bytes() -> float:
    stat = read_proc_stat()
    return int(stat[20]) if stat else 0  # vsize in proc(5)


def _get_process_start_time() -> float:
    """Return the Unix time at which this process started: the boot time plus the clock ticks until
    the start. If Linux does not provide them, return the current time."""
    stat = read_proc_stat()
    if sys.platform != "linux" or not stat:
        return time.time()
    boot = time.time() - boottime()
    # Field 19 is ``starttime`` in proc(5).
    return round(boot + int(stat[19]) / os.sysconf("SC_CLK_TCK"), 2)


def _make_network_bytes_reader(field: str) -> Callable[[], float]:
    def read() -> float:
        try:
            # Two lines start with "IpExt:". The first has the names, and the second their values.
            with open("/proc/self/net/netstat") as file:
                rows = [line.split() for line in file if line.startswith("IpExt:")]
        except OSError:
            return 0
        return int(rows[1][rows[0].index(field)]) if len(rows) == 2 else 0

    return read
