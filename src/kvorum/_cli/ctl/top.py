"""``top``: show on one page how busy a cluster is, and with what.

Rates and latencies come from the members' metrics, and the busiest keys from a watch on all keys.

The watch requires permission to read all keys. In a pipe, or with ``--once``, the command prints a
single page. Clock differences are shown only for Kvorum members.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum._cli.ctl.async_helpers import ClusterConnections, run_with_connections
from kvorum._cli.ctl.connection import TlsFlags, parse_endpoint_url
from kvorum._cli.ctl.error_messages import format_error
from kvorum._cli.ctl.insight_client import MEMBERS, UNKNOWN_METHOD
from kvorum._cli.ctl.metrics_scraper import ScrapedMetrics, scrape_metrics
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.stdio import escape_for_terminal
from kvorum._operations.sidecar.insight.rules.cluster_state import compute_lag
from kvorum._wire.net.urls import URL
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import insightpb
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import Error
from kvorum.client.plan import Endpoint
from kvorum.client.rpc_methods import MEMBER_LIST, STATUS

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

_MIN_INTERVAL_SECONDS: Final = 0.1
_MAX_TRACKED_PREFIXES: Final = 10_000
"""Maximum number of key prefixes that are counted at the same time, to limit memory use."""
_MAX_SHOWN_PREFIXES: Final = 10
_UNLIMITED_COLUMNS: Final = 1 << 24
FSYNC_METRIC: Final = "etcd_disk_wal_fsync_duration_seconds"
_COMMIT_METRIC: Final = "etcd_disk_backend_commit_duration_seconds"
ALARM_PATTERN: Final = re.compile(r"memberID:(\d+) +alarm:(\w+)")
"""How a member's status reports an alarm. Go's protobuf library varies the spaces between
builds."""
_TABLE_HEADERS: Final = (
    "MEMBER",
    "ROLE",
    "REQUESTS/s",
    "FAILED/s",
    "FSYNC",
    "COMMIT",
    "WATCHES",
    "CPU",
    "MEMORY",
    "DB",
    "IN USE",
    "BEHIND",
    "CLOCK",
)


class MemberMetricsSample(NamedTuple):
    """One member's response at one moment."""

    time: float
    status: pb.StatusResponse
    metrics: ScrapedMetrics


def run_top(invocation: Invocation) -> int:
    if invocation["interval"] < _MIN_INTERVAL_SECONDS:
        raise CommandError(f"--interval must be at least {_MIN_INTERVAL_SECONDS:g}s", EXIT_BAD_ARGS)
    is_live = not invocation["once"] and _has_screen()
    with _open_screen() if is_live else nullcontext() as screen, suppress(KeyboardInterrupt):
        run_with_connections(
            invocation, lambda connections: _run_refresh_loop(invocation, connections, screen)
        )
    return 0


async def _run_refresh_loop(
    invocation: Invocation, connections: ClusterConnections, screen: Live | None
) -> None:
    writes = PrefixWriteCounter(connections)
    watch_task = asyncio.ensure_future(writes.watch_writes())
    quit_requested = asyncio.Event()
    if screen is not None:
        loop = asyncio.get_running_loop()
        loop.add_reader(sys.stdin, lambda: _on_keypress(quit_requested))
    sampler = MemberMetricsSampler(invocation, connections)
    try:
        # Rates need two samples, so the first one is not shown.
        await sampler.sample_all()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(invocation["interval"]):
                    await quit_requested.wait()
                    return
            await sampler.sample_all()
            _draw_page([*sampler.format_table(), "", writes.format_table()], screen)
            if screen is None:
                return
    finally:
        watch_task.cancel()


def _on_keypress(quit_requested: asyncio.Event) -> None:
    # An empty read means that the terminal was closed.
    if os.read(sys.stdin.fileno(), 64)[:1] in (b"q", b"Q", b"\x1b", b""):
        quit_requested.set()


class MemberMetricsSampler:
    """The latest and the previous sample of each member by address, from which rates are computed.
    ``members`` has all members of the cluster."""

    def __init__(self, invocation: Invocation, connections: ClusterConnections) -> None:
        self._invocation = invocation
        self._connections = connections
        self.members: list[pb.Member] = []
        self.previous: dict[str, MemberMetricsSample] = {}
        self.latest: dict[str, MemberMetricsSample | Error] = {}
        self._names: dict[str, str] = {}
        self._clock_offsets: dict[int, float] | None = {}
        """How much each member's clock differs, by member ID. None if no member can tell."""

    async def sample_all(self) -> None:
        """Query all members at the same time."""
        request = pb.MemberListRequest()
        response = await self._connections.transport.run(
            self._connections.view.call(MEMBER_LIST, request)
        )
        self.members = list(response.members)
        self._names = {
            self.get_address(member): member.name for member in self.members if member.clientURLs
        }
        self.previous = {
            url: sample for url, sample in self.latest.items() if not isinstance(sample, Error)
        }
        samples, _ = await asyncio.gather(
            asyncio.gather(*map(self._sample_member, self._names)), self._fetch_clock_offsets()
        )
        self.latest = dict(zip(self._names, samples, strict=True))

    def get_address(self, member: pb.Member) -> str:
        """Return where to query a member, or an empty string if it has never started."""
        return next(iter(member.clientURLs), "")

    async def _fetch_metrics(self, url: URL) -> ScrapedMetrics:
        return await asyncio.to_thread(scrape_metrics, self._invocation, url)

    async def _fetch_clock_offsets(self) -> None:
        """Read the clock offsets, which only Kvorum members know."""
        if self._clock_offsets is None:
            return
        session, timeout = self._connections.session, self._connections.view.timeout
        try:
            operation = session.call(MEMBERS, insightpb.MembersRequest(), timeout)
            response = await self._connections.transport.run(operation)
        except Error as error:
            self._clock_offsets = None if error.code == UNKNOWN_METHOD else {}
            return
        with_offset = (member for member in response.members if member.HasField("clock_offset"))
        self._clock_offsets = {member.id: member.clock_offset for member in with_offset}

    async def _sample_member(self, address: str) -> MemberMetricsSample | Error:
        url = parse_endpoint_url(address, TlsFlags.from_invocation(self._invocation))
        endpoint = Endpoint(url, is_configured=True)
        session, timeout = self._connections.session, self._connections.view.timeout
        try:
            operation = session.call(STATUS, pb.StatusRequest(), timeout, at=endpoint)
            status = await self._connections.transport.run(operation)
            metrics = await self._fetch_metrics(url)
        except Error as error:
            return error
        return MemberMetricsSample(monotonic(), status, metrics)

    def format_table(self) -> Iterator[RenderableType]:
        samples = [sample for sample in self.latest.values() if not isinstance(sample, Error)]
        revision = max((sample.status.header.revision for sample in samples), default=0)
        yield f"{len(samples)} of {len(self.latest)} members responding, revision {revision:,}"
        yield ""
        committed = max((sample.status.raftIndex for sample in samples), default=0)
        yield _make_table(_TABLE_HEADERS, [self._make_row(url, committed) for url in self.latest])
        # Every member reports all alarms.
        names = {str(member.ID): member.name for member in self.members}
        errors = {error.strip() for sample in samples for error in sample.status.errors}
        for member, alarm in sorted(ALARM_PATTERN.findall("\n".join(errors))):
            yield f"ALARM {alarm} on {names.get(member, member)}"
        for url, sample in self.latest.items():
            if isinstance(sample, Error):
                yield f"{self._names[url]} at {url}: {format_error(sample)}"

    def _make_row(self, url: str, committed: int) -> tuple[str, ...]:
        sample, before = self.latest[url], self.previous.get(url)
        if isinstance(sample, Error):
            return self._names[url], "unreachable", *[""] * (len(_TABLE_HEADERS) - 2)
        status = sample.status
        role = "learner" if status.isLearner else "follower"
        if status.leader == status.header.member_id:
            role = "leader"
        rates = format_rates(before, sample) if before else [""] * 5
        offset = (self._clock_offsets or {}).get(status.header.member_id)
        lag = compute_lag(committed, status.raftAppliedIndex, is_leader=role == "leader")
        watches = sample.metrics.sum_samples("etcd_debugging_mvcc_watcher_total")
        return (
            self._names[url],
            role,
            *rates[:4],
            f"{watches:.0f}",
            rates[4],
            format_byte_size(int(sample.metrics.sum_samples("process_resident_memory_bytes"))),
            format_byte_size(status.dbSize),
            format_byte_size(status.dbSizeInUse),
            f"{lag:,}",
            "-" if offset is None else f"{offset:+.2f} s",
        )


def format_rates(before: MemberMetricsSample, sample: MemberMetricsSample) -> list[str]:
    """Return requests per second, failed requests per second, mean disk latencies and CPU use
    between two samples of a member."""
    seconds = sample.time - before.time

    def get_delta(name: str, label: str = "") -> float:
        return sample.metrics.sum_samples(name, label=label) - before.metrics.sum_samples(
            name, label=label
        )

    def format_mean(name: str) -> str:
        count = get_delta(f"{name}_count")
        return f"{get_delta(f'{name}_sum') / count * 1000:.1f} ms" if count else "-"

    handled = get_delta("grpc_server_handled_total")
    failed = handled - get_delta("grpc_server_handled_total", 'grpc_code="OK"')
    return [
        f"{handled / seconds:,.0f}",
        f"{failed / seconds:,.0f}",
        format_mean(FSYNC_METRIC),
        format_mean(_COMMIT_METRIC),
        f"{get_delta('process_cpu_seconds_total') / seconds:.0%}",
    ]


class PrefixWriteCounter:
    """Counts the writes under each key prefix."""

    def __init__(self, connections: ClusterConnections) -> None:
        self._connections = connections
        self._counts: Counter[str] = Counter()
        self._since = monotonic()
        self._error = ""

    async def watch_writes(self) -> None:
        watch = WatchStream(self._connections.transport, self._connections.view, (b"\0", b"\0"))
        watch.on_response = self._count_events
        try:
            while True:
                await watch.read()
        except Error as error:
            self._error = f"cannot count writes: {format_error(error)}"

    def _count_events(self, response: pb.WatchResponse) -> None:
        for event in response.events:
            prefix = get_key_prefix(event.kv.key)
            if prefix in self._counts or len(self._counts) < _MAX_TRACKED_PREFIXES:
                self._counts[prefix] += 1

    def format_table(self) -> RenderableType:
        """Return a table of the busiest prefixes since the last call."""
        seconds = monotonic() - self._since
        counts, self._counts, self._since = self._counts, Counter(), monotonic()
        if self._error:
            return self._error
        rows = [
            (prefix, f"{count / seconds:,.1f}")
            for prefix, count in counts.most_common(_MAX_SHOWN_PREFIXES)
        ]
        return _make_table(("BUSIEST KEYS", "WRITES/s"), rows or [("none", "0")])


def get_key_prefix(key: bytes) -> str:
    """Return at most the first two parts of a key, such as ``/a/b/`` for ``/a/b/c``."""
    parts = key.lstrip(b"/").split(b"/")
    start = b"/" * (len(key) - len(key.lstrip(b"/")))
    ending = b"/" if len(parts) > 2 else b""
    return escape_for_terminal(start + b"/".join(parts[:2]) + ending)


# --- the terminal. `doctor` also imports this module, so rich is imported only when it is needed.


def _make_table(headers: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> RenderableType:
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False)
    for header in headers:
        table.add_column(header, justify="right" if table.columns else "left")
    for row in rows:
        table.add_row(*(Text(escape_for_terminal(cell)) for cell in row))
    return table


def _has_screen() -> bool:
    from rich.console import Console

    console = Console()
    return sys.stdout.isatty() and console.is_terminal and not console.is_dumb_terminal


@contextmanager
def _open_screen() -> Iterator[Live]:
    """Switch to the terminal's alternate screen, which preserves the previous content, and read
    keys without waiting for Enter."""
    import termios
    import tty

    from rich.live import Live

    terminal = sys.stdin.fileno()
    before = termios.tcgetattr(terminal)
    try:
        tty.setcbreak(terminal)
        with Live(screen=True, auto_refresh=False) as screen:
            yield screen
    finally:
        termios.tcsetattr(terminal, termios.TCSADRAIN, before)


def _draw_page(page: list[RenderableType], screen: Live | None) -> None:
    """Print the page, or draw as much of it as fits on the screen."""
    from rich.console import Console, Group
    from rich.text import Text

    # Names come from clients, so they must be neither control codes nor rich's markup.
    parts = [Text(escape_for_terminal(part)) if isinstance(part, str) else part for part in page]
    # With the real width, rich would shorten the numbers in every column.
    console = Console(width=_UNLIMITED_COLUMNS, height=1, force_terminal=screen is not None)
    with console.capture() as capture:
        console.print(Group(*parts))
    if screen is None:
        sys.stdout.write(capture.get())
    else:
        lines = capture.get().splitlines()[: screen.console.height - 2]
        text = Text.from_ansi("\n".join([*lines, "", "q: quit"]), no_wrap=True, overflow="crop")
        screen.update(text, refresh=True)
