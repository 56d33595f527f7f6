"""What is compared: each workload prepares a fresh member once and then measures round by round."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Final, Protocol

from bench import client as api
from bench import gateway, sources
from bench.client import GrpcClient, prefix_range_end
from bench.connection import StreamFailure
from bench.load import ClosedLoopGenerator, LoadSession, OpenLoopGenerator, RequestTimings
from bench.measure import CpuMeter, RoundMetrics, compute_latency_percentiles, compute_round_metrics
from bench.members import MemberProcess, ServerUnderTest, probe_with_put
from bench.sources import VALUE, RequestSource
from bench.stats import percentile
from bench.streams import LeaseKeepAliveLoad, WatchFanOutLoad
from bench.users import LOGIN_REQUEST
from bench.wire import Channel, EpollLoop, LoadError, format_failures
from kvorum.common.pb import etcdserverpb as pb

LEASE_TTL_SECONDS: Final = 3600
MIXED_KEYS: Final = 10_000
RANGE_KEYS: Final = 1_000
READS_PER_WRITE: Final = 4
STARTS_PER_ROUND: Final = 3
"""In one round, whose figures are their medians."""

CONCURRENT_LOGINS: Final = 10
BACKGROUND_PUT_RATE: Final = 500

PUTS_IN_LOG: Final = 1_000
"""Puts that a member finds in its log when it starts again."""


@dataclass(frozen=True, slots=True)
class BenchmarkSettings:
    """How long, how often and how the headers go."""

    rounds: int = 3
    seconds: float = 2.0
    warm_up: float = 0.5
    indexed: bool = False


class Workload(Protocol):
    """One comparison. ``name`` is for --only, ``title`` for the table."""

    @property
    def name(self) -> str: ...

    @property
    def title(self) -> str: ...

    def prepare(self, server: ServerUnderTest) -> None:
        """Fill a fresh member."""
        ...

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        """One measurement; ``round_number`` is new for each on this member."""
        ...


def skip_fill(client: GrpcClient) -> None:
    """For workloads that begin with an empty store."""


def skip_verification(client: GrpcClient, prefix: bytes, changes: int) -> None:
    """For reads, which leave nothing behind that could be counted."""


def verify_puts(client: GrpcClient, prefix: bytes, ok_count: int) -> None:
    """Every good put must have left its key."""
    actual = client.count_keys(prefix)
    if actual != ok_count:
        raise LoadError(f"{ok_count} puts were answered with OK, but there are {actual} keys")


def verify_swaps(client: GrpcClient, prefix: bytes, ok_count: int) -> None:
    """A key's version counts its swaps."""
    request = pb.RangeRequest(key=prefix, range_end=prefix_range_end(prefix), keys_only=True)
    response = client.call(api.RANGE, request, pb.RangeResponse)
    swaps = sum(kv.version for kv in response.kvs)
    if swaps != ok_count:
        raise LoadError(f"{ok_count} swaps were answered with OK, but {swaps} took place")


PortSelector = Callable[[ServerUnderTest], Sequence[int]]
"""The members that connections go to, in turn."""


def select_leader_port(server: ServerUnderTest) -> Sequence[int]:
    """The leader, or the one member there is."""
    return [server.port]


def select_all_ports(server: ServerUnderTest) -> Sequence[int]:
    return server.ports


def select_follower_port(server: ServerUnderTest) -> Sequence[int]:
    """One of them."""
    return server.ports[1:2]


@dataclass(frozen=True, slots=True)
class UnaryWorkload:
    """Closed loop on a unary method: ``connections`` with ``depth`` requests in flight each."""

    name: str
    title: str
    connections: int
    depth: int
    make_source: Callable[[bytes], RequestSource]
    fill: Callable[[GrpcClient], None] = skip_fill
    verify: Callable[[GrpcClient, bytes, int], None] = skip_verification
    select_ports: PortSelector = select_leader_port

    def prepare(self, server: ServerUnderTest) -> None:
        run_with_client(server, self.fill)

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        prefix = b"%s/%d/" % (self.name.encode(), round_number)
        source = self.make_source(prefix)
        loop = EpollLoop()
        try:
            load = LoadSession(
                loop, self.select_ports(server), self.connections, source, settings.indexed
            )
            meter = CpuMeter(server)
            timings = ClosedLoopGenerator(load, self.depth).run(
                settings.warm_up, settings.seconds, meter
            )
        finally:
            loop.close()
        # All were answered and none failed, so what was written is what was made.
        writes = (
            source.write_count
            if isinstance(source, sources.MixedReadWriteSource)
            else load.ok_count
        )
        run_with_client(server, lambda client: self.verify(client, prefix, writes))
        return {
            **compute_round_metrics(timings, meter),
            **split_read_write_latencies(source, timings),
        }


def split_read_write_latencies(source: RequestSource, timings: RequestTimings) -> RoundMetrics:
    """Reads and writes apart, for a mixed source."""
    if not isinstance(source, sources.MixedReadWriteSource):
        return {}
    reads: list[float] = []
    writes: list[float] = []
    for stream, latency in zip(timings.streams, timings.latencies, strict=True):
        (writes if source.is_write(stream) else reads).append(latency)
    return {
        **compute_latency_percentiles(reads, "read_"),
        **compute_latency_percentiles(writes, "write_"),
    }


def run_with_client(server: ServerUnderTest, action: Callable[[GrpcClient], None]) -> None:
    """Do something on a connection of its own."""
    client = GrpcClient(server.port)
    try:
        action(client)
    finally:
        client.close()


def count_overload_rejections(failures: list[StreamFailure]) -> int:
    """How many failures say that the server has too much to do; any other is a LoadError."""
    unexpected = [failure for failure in failures if "too many requests" not in failure.message]
    if unexpected:
        raise LoadError(format_failures(unexpected))
    return len(failures)


class FixedRatePutWorkload:
    """Puts at a fixed rate: a share of what the first server reached in the closed loop."""

    def __init__(self, fraction: float) -> None:
        self.fraction = fraction
        self.rate = 0.0
        self.name = f"put-rate-{fraction * 100:.0f}"

    @property
    def title(self) -> str:
        rate = f"{self.rate:,.0f}/s, " if self.rate else ""
        return f"put 256 B at {rate}{self.fraction:.0%} of the first server's rate"

    def prepare(self, server: ServerUnderTest) -> None:
        """Nothing to fill."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        prefix = b"%s/%d/" % (self.name.encode(), round_number)
        loop = EpollLoop()
        try:
            load = LoadSession(
                loop, [server.port], 10, sources.make_put_source(prefix), settings.indexed
            )
            load.strict = False
            meter = CpuMeter(server)
            generator = OpenLoopGenerator(load, self.rate)
            timings = generator.run(settings.warm_up, settings.seconds, meter)
        finally:
            loop.close()
        run_with_client(server, lambda client: verify_puts(client, prefix, load.ok_count))
        send_delay = percentile(sorted(generator.send_delays), 99) * 1e3
        extra_metrics = {
            "refused": float(count_overload_rejections(load.failures)),
            "late_p99_ms": send_delay,
        }
        return {**compute_round_metrics(timings, meter), **extra_metrics}


@dataclass(frozen=True, slots=True)
class WatchWorkload:
    """Events: ``keys`` keys with ``watchers`` watchers each."""

    name: str
    title: str
    keys: int
    watchers: int
    window: int

    def prepare(self, server: ServerUnderTest) -> None:
        """Nothing to fill."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        keys = [b"%s/%d/%05d" % (self.name.encode(), round_number, n) for n in range(self.keys)]
        fan_out = WatchFanOutLoad(
            server.port,
            keys,
            watchers=self.watchers,
            window=self.window,
            indexed=settings.indexed,
        )
        meter = CpuMeter(server)
        try:
            timings = fan_out.run(settings.warm_up, settings.seconds, meter)
        finally:
            fan_out.close()
        return compute_round_metrics(timings, meter)


@dataclass(frozen=True, slots=True)
class KeepAliveWorkload:
    """Lease renewals on ``streams`` streams with ``depth`` leases each."""

    name: str
    title: str
    streams: int
    depth: int

    def prepare(self, server: ServerUnderTest) -> None:
        """Leases are granted per round."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        ids = [[self._grant_lease(server) for _ in range(self.depth)] for _ in range(self.streams)]
        renewals = LeaseKeepAliveLoad(server.port, ids)
        meter = CpuMeter(server)
        try:
            timings = renewals.run(settings.warm_up, settings.seconds, meter)
        finally:
            renewals.close()
        return compute_round_metrics(timings, meter)

    def _grant_lease(self, server: ServerUnderTest) -> int:
        client = GrpcClient(server.port)
        try:
            request = pb.LeaseGrantRequest(TTL=LEASE_TTL_SECONDS)
            return int(client.call(api.LEASE_GRANT, request, pb.LeaseGrantResponse).ID)
        finally:
            client.close()


@dataclass(frozen=True, slots=True)
class GatewayWorkload:
    """Requests as JSON over HTTP/1.1. ``make_factory`` makes those of a round, whose keys are below a
    prefix; ``check`` looks at some answers."""

    name: str
    title: str
    make_factory: Callable[[bytes], Callable[[], bytes]]
    check: Callable[[bytes], None]
    fill: Callable[[GrpcClient], None] = skip_fill
    verify: Callable[[GrpcClient, bytes, int], None] = skip_verification

    def prepare(self, server: ServerUnderTest) -> None:
        run_with_client(server, self.fill)

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        prefix = b"%s/%d/" % (self.name.encode(), round_number)
        load = gateway.GatewayLoadGenerator(server.port, self.make_factory(prefix), self.check)
        meter = CpuMeter(server)
        try:
            timings = load.run(settings.warm_up, settings.seconds, meter)
        finally:
            load.close()
        run_with_client(server, lambda client: self.verify(client, prefix, load.ok_count))
        return compute_round_metrics(timings, meter)


class LeaseGrantWorkload:
    """Lease grants; the leases that exist are counted before and after."""

    name = "lease-grant"
    title = "lease grant, 10 x 10"

    def prepare(self, server: ServerUnderTest) -> None:
        """Nothing to fill."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        before = count_leases(server)
        ok_counts: list[int] = []
        unary = UnaryWorkload(
            self.name,
            self.title,
            10,
            10,
            lambda prefix: sources.make_lease_grant_source(LEASE_TTL_SECONDS),
            verify=lambda client, prefix, count: ok_counts.append(count),
        )
        sample = unary.run_round(server, round_number, settings)
        # The first request of every connection grants one more, which is not counted as load.
        expected = before + ok_counts[0] + unary.connections
        actual = count_leases(server)
        if actual != expected:
            raise LoadError(f"{actual} leases exist, though {expected} were granted")
        return sample


@dataclass(frozen=True, slots=True)
class StartupWorkload:
    """One member, from the command to its first answered put. ``puts_in_log`` is how many puts it finds
    in its data directory; without any the directory is new each time."""

    name: str
    title: str
    puts_in_log: int

    def prepare(self, server: ServerUnderTest) -> None:
        if self.puts_in_log:
            send_requests(server, sources.make_put_source(b"logged/"), self.puts_in_log)

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        assert isinstance(server, MemberProcess)
        seconds, cpu = zip(
            *(self._measure_startup(server) for _ in range(STARTS_PER_ROUND)), strict=True
        )
        return {"first_put_seconds": median(seconds), "first_put_cpu": median(cpu)}

    def _measure_startup(self, member: MemberProcess) -> tuple[float, float]:
        member.stop()
        if not self.puts_in_log:
            shutil.rmtree(member.data_dir)
        seconds = member.start(probe_with_put)
        return seconds, member.cpu_seconds()


def send_requests(
    server: ServerUnderTest,
    source: RequestSource,
    requests: int,
    *,
    connections: int = 10,
    depth: int = 10,
) -> None:
    """As fast as they are answered."""
    loop = EpollLoop()
    try:
        load = LoadSession(loop, [server.port], connections, source, indexed=False)
        ClosedLoopGenerator(load, depth).send_requests(requests)
    finally:
        loop.close()


def count_leases(server: ServerUnderTest) -> int:
    """How many leases a member has."""
    client = GrpcClient(server.port)
    try:
        response = client.call(api.LEASE_LIST, pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)
        return len(response.leases)
    finally:
        client.close()


def make_token_variant(workload: UnaryWorkload) -> UnaryWorkload:
    """The same in the name of a user. Members of ``-token`` workloads check users."""
    assert workload.name.endswith("-token"), workload.name
    return replace(workload, title=f"{workload.title}, with a token")


class LoginWorkload:
    """Logins, as many as the server can do, and puts beside them, whose latencies are taken."""

    name = "login-token"
    title = f"logins, {CONCURRENT_LOGINS} at a time, beside {BACKGROUND_PUT_RATE} puts/s"

    def prepare(self, server: ServerUnderTest) -> None:
        """Nothing to fill."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        prefix = b"%s/%d/" % (self.name.encode(), round_number)
        loop = EpollLoop()
        try:
            load = LoadSession(
                loop, [server.port], 10, sources.make_put_source(prefix), settings.indexed
            )
            meter = CpuMeter(server)
            puts = OpenLoopGenerator(load, BACKGROUND_PUT_RATE)
            login_load = LoginLoadGenerator(server.port, loop)
            puts.on_other_channel = login_load.on_response
            timings = puts.run(settings.warm_up, settings.seconds, meter)
        finally:
            loop.close()
        run_with_client(server, lambda client: verify_puts(client, prefix, load.ok_count))
        started_at = timings.start_times[0]
        logins = sum(
            started_at <= ended_at < started_at + timings.seconds
            for ended_at in login_load.end_times
        )
        sample = compute_round_metrics(timings, meter)
        return {
            **sample,
            "rate": logins / timings.seconds,
            "server_us": sample["server_us"] * len(timings.latencies) / max(1, logins),
        }


class LoginLoadGenerator:
    """Each logs in, over and over. ``end_times`` has the times of the answers."""

    def __init__(self, port: int, loop: EpollLoop) -> None:
        self.end_times: list[float] = []
        self._loop = loop
        self._calls: dict[Channel, tuple[GrpcClient, api.RpcCall]] = {}
        for _ in range(CONCURRENT_LOGINS):
            client = GrpcClient(port)
            loop.add([client.channel])
            self._log_in(client)

    def _log_in(self, client: GrpcClient) -> None:
        self._calls[client.channel] = (
            client,
            client.start_call(api.AUTH_SERVICE + "Authenticate", LOGIN_REQUEST),
        )
        self._loop.flush_channel(client.channel)

    def on_response(self, channel: Channel, done: list[int]) -> None:
        client, call = self._calls[channel]
        client.complete_calls(done)
        if call.ended_at is not None:
            if not call.parse_response(pb.AuthenticateResponse).token:
                raise LoadError("a login without a token")
            self.end_times.append(call.ended_at)
            self._log_in(client)


def _make_put_workload(name: str, connections: int, depth: int) -> UnaryWorkload:
    title = f"put 256 B, {connections} connections x {depth}"
    return UnaryWorkload(
        name, title, connections, depth, sources.make_put_source, verify=verify_puts
    )


def make_tls_variant(workload: UnaryWorkload) -> UnaryWorkload:
    """The same over encrypted connections. Only members of ``-tls`` workloads take such."""
    assert workload.name.endswith("-tls"), workload.name
    return replace(workload, title=f"{workload.title}, by TLS", select_ports=select_all_ports)


def put_single_key(client: GrpcClient) -> None:
    client.put_keys([b"one"], VALUE)


def _make_get_workload(name: str, title: str, serializable: bool) -> UnaryWorkload:
    def make_source(prefix: bytes) -> RequestSource:
        return sources.make_single_key_get_source(b"one", len(VALUE), serializable=serializable)

    return UnaryWorkload(name, title, 10, 10, make_source, fill=put_single_key)


def _make_numbered_keys(prefix: bytes, keys: int) -> list[bytes]:
    return [prefix + b"%012d" % number for number in range(keys)]


def _make_mixed_source(prefix: bytes) -> RequestSource:
    reads = sources.make_random_get_source(b"mixed-keys/", MIXED_KEYS, len(VALUE))
    return sources.MixedReadWriteSource(reads, sources.make_put_source(prefix), READS_PER_WRITE + 1)


def list_standard_workloads() -> list[Workload]:
    """The workloads of a run without --million, in their order."""
    return [
        _make_put_workload("put-1x1", 1, 1),
        _make_put_workload("put-10x10", 10, 10),
        _make_put_workload("put-100x10", 100, 10),
        _make_put_workload("put-1000x1", 1000, 1),
        _make_get_workload(
            "get-linearizable", "linearizable get of one key, 10 x 10", serializable=False
        ),
        _make_get_workload(
            "get-serializable", "serializable get of one key, 10 x 10", serializable=True
        ),
        make_tls_variant(_make_put_workload("put-tls", 10, 10)),
        make_tls_variant(
            _make_get_workload(
                "get-tls", "linearizable get of one key, 10 x 10", serializable=False
            )
        ),
        make_token_variant(_make_put_workload("put-token", 10, 10)),
        make_token_variant(
            _make_get_workload(
                "get-token", "linearizable get of one key, 10 x 10", serializable=False
            )
        ),
        LoginWorkload(),
        UnaryWorkload(
            "range-1000",
            "range of 1,000 keys, 10 x 1",
            10,
            1,
            lambda prefix: sources.make_range_source(b"range-keys/", RANGE_KEYS, len(VALUE)),
            fill=lambda client: client.put_keys(
                _make_numbered_keys(b"range-keys/", RANGE_KEYS), VALUE
            ),
        ),
        UnaryWorkload(
            "txn-swap",
            "txn compare-and-swap, 10 x 10",
            10,
            10,
            lambda prefix: sources.CompareAndSwapSource(prefix, VALUE),
            verify=verify_swaps,
        ),
        UnaryWorkload(
            "mixed-80-20",
            "80 % gets of 10,000 keys, 20 % puts, 10 x 10",
            10,
            10,
            _make_mixed_source,
            fill=lambda client: client.put_keys(
                _make_numbered_keys(b"mixed-keys/", MIXED_KEYS), VALUE
            ),
            verify=verify_puts,
        ),
        GatewayWorkload(
            "gateway-put",
            "put 256 B through the JSON gateway, 10 x 10",
            gateway.make_put_factory,
            gateway.check_put_response,
            verify=verify_puts,
        ),
        GatewayWorkload(
            "gateway-range",
            "linearizable get of one key through the JSON gateway, 10 x 10",
            lambda prefix: gateway.make_get_factory(b"one"),
            gateway.check_get_response,
            fill=put_single_key,
        ),
        WatchWorkload("watch-1x1000", "events, 1 key with 1,000 watchers", 1, 1000, 4),
        WatchWorkload("watch-1000x1", "events, 1,000 keys with 1 watcher each", 1000, 1, 100),
        LeaseGrantWorkload(),
        KeepAliveWorkload("lease-keepalive", "lease keepalive, 10 streams x 10 leases", 10, 10),
        FixedRatePutWorkload(0.5),
        FixedRatePutWorkload(0.8),
        StartupWorkload("start-new", "start to first put, no data yet", 0),
        StartupWorkload(
            "start-again", f"start to first put, {PUTS_IN_LOG:,} puts in the log", PUTS_IN_LOG
        ),
    ]
