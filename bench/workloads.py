"""The standard workloads. Each workload sets up a fresh member, and then runs several rounds of
measurements against it.

Values have 256 bytes, and every put writes a new key. "10 x 10" means 10 connections with 10
requests in flight on each, and each response is followed by the next request.

- ``put-rate-50`` and ``put-rate-80`` send both servers that percentage of etcd's highest rate.
- In the watch workloads, operations are delivered events.
- In ``login-token``, operations and CPU time refer to the logins, and latencies to the puts beside
  them. Both servers use a bcrypt cost of 10.
- ``start-new`` and ``start-existing`` end at the first successful put, and report the median of
  three starts.

Wrong responses fail a workload. One of 1,000 responses on each connection is decoded and checked,
and the total size must be correct. After each round, the store must have as many keys as there were
successful puts, and every watcher must have received every event once.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Final, Protocol

from bench import gateway_load
from bench.auth_enabled_member import LOGIN_REQUEST
from bench.loadgen import grpc_client as api
from bench.loadgen import request_templates
from bench.loadgen.grpc_client import GrpcClient, prefix_range_end
from bench.loadgen.http2_connection import StreamFailure
from bench.loadgen.load_generators import (
    ClosedLoopGenerator,
    LoadConnectionGroup,
    OpenLoopGenerator,
    RequestTimings,
)
from bench.loadgen.request_templates import VALUE, RequestSource
from bench.loadgen.socket_loop import EpollLoop, Http2SocketChannel, LoadError, format_failures
from bench.loadgen.watch_keepalive_load import LeaseKeepAliveLoad, WatchFanOutLoad
from bench.round_metrics import (
    CpuMeter,
    RoundMetrics,
    compute_latency_percentiles,
    compute_round_metrics,
)
from bench.server_process import MemberProcess, ServerUnderTest, probe_with_put
from bench.stats import percentile
from kvorum._wire.pb import etcdserverpb as pb

LEASE_TTL_SECONDS: Final = 3600
MIXED_KEYS: Final = 10_000
RANGE_KEYS: Final = 1_000
READS_PER_WRITE: Final = 4
STARTS_PER_ROUND: Final = 3
"""How many times to start the server in each round. The round reports the median startup time."""

CONCURRENT_LOGINS: Final = 10
BACKGROUND_PUT_RATE: Final = 500

PUTS_IN_LOG: Final = 1_000
"""The number of puts in a member's log when it restarts."""


@dataclass(frozen=True, slots=True)
class BenchmarkSettings:
    """The number and duration of rounds, and whether headers use the HPACK dynamic table."""

    rounds: int = 3
    seconds: float = 2.0
    warm_up: float = 0.5
    indexed: bool = False


class Workload(Protocol):
    """One benchmark. ``name`` is matched by --only, and ``title`` is shown in the report."""

    @property
    def name(self) -> str: ...

    @property
    def title(self) -> str: ...

    def prepare(self, server: ServerUnderTest) -> None:
        """Write the initial data to a fresh server."""
        ...

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        """Run one measurement. The same ``round_number`` is never used twice for the same
        server."""
        ...


def skip_fill(client: GrpcClient) -> None:
    """Do nothing. This is used by workloads that start with an empty store."""


def skip_verification(client: GrpcClient, prefix: bytes, changes: int) -> None:
    """Do nothing. This is used by read-only workloads, which have no writes to verify."""


def verify_puts(client: GrpcClient, prefix: bytes, ok_count: int) -> None:
    """Check that every successful put created its key."""
    actual = client.count_keys(prefix)
    if actual != ok_count:
        raise LoadError(f"{ok_count} puts were acknowledged, but there are {actual} keys")


def verify_swaps(client: GrpcClient, prefix: bytes, ok_count: int) -> None:
    """Check that the key versions add up to the number of successful swaps."""
    request = pb.RangeRequest(key=prefix, range_end=prefix_range_end(prefix), keys_only=True)
    response = client.call(api.RANGE, request, pb.RangeResponse)
    swaps = sum(kv.version for kv in response.kvs)
    if swaps != ok_count:
        raise LoadError(f"{ok_count} swaps were acknowledged, but {swaps} took place")


PortSelector = Callable[[ServerUnderTest], Sequence[int]]
"""A function that returns the client ports to connect to. Connections are spread across these
ports."""


def select_leader_port(server: ServerUnderTest) -> Sequence[int]:
    """Return the port of the leader, or of the only member."""
    return [server.port]


def select_all_ports(server: ServerUnderTest) -> Sequence[int]:
    return server.ports


@dataclass(frozen=True, slots=True)
class UnaryWorkload:
    """Calls a unary method in a closed loop, with ``depth`` requests in flight per connection."""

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
            load = LoadConnectionGroup(
                loop, self.select_ports(server), self.connections, source, settings.indexed
            )
            meter = CpuMeter(server)
            timings = ClosedLoopGenerator(load, self.depth).run(
                settings.warm_up, settings.seconds, meter
            )
        finally:
            loop.close()
        # Every request succeeded, so all generated writes were applied.
        writes = (
            source.write_count
            if isinstance(source, request_templates.MixedReadWriteSource)
            else load.ok_count
        )
        run_with_client(server, lambda client: self.verify(client, prefix, writes))
        return {
            **compute_round_metrics(timings, meter),
            **split_read_write_latencies(source, timings),
        }


def split_read_write_latencies(source: RequestSource, timings: RequestTimings) -> RoundMetrics:
    """Return separate read and write latencies if the source produces both kinds of requests."""
    if not isinstance(source, request_templates.MixedReadWriteSource):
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
    """Call ``action`` with a new client, and close the client afterward."""
    client = GrpcClient(server.port)
    try:
        action(client)
    finally:
        client.close()


def count_overload_rejections(failures: list[StreamFailure]) -> int:
    """Count the "too many requests" failures. Raises LoadError if there are any others."""
    unexpected = [failure for failure in failures if "too many requests" not in failure.message]
    if unexpected:
        raise LoadError(format_failures(unexpected))
    return len(failures)


class FixedRatePutWorkload:
    """Sends puts at a constant rate, which is a fraction of the throughput that the first server
    reached in the closed-loop benchmark."""

    def __init__(self, fraction: float) -> None:
        self.fraction = fraction
        self.rate = 0.0
        self.name = f"put-rate-{fraction * 100:.0f}"

    @property
    def title(self) -> str:
        rate = f"{self.rate:,.0f}/s, " if self.rate else ""
        return f"put 256 B at {rate}{self.fraction:.0%} of the first server's rate"

    def prepare(self, server: ServerUnderTest) -> None:
        """No setup is needed."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        prefix = b"%s/%d/" % (self.name.encode(), round_number)
        loop = EpollLoop()
        try:
            load = LoadConnectionGroup(
                loop, [server.port], 10, request_templates.make_put_source(prefix), settings.indexed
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
    """Measures watch event delivery. ``keys`` is the number of keys, and ``watchers`` is the number
    of watchers per key."""

    name: str
    title: str
    keys: int
    watchers: int
    window: int

    def prepare(self, server: ServerUnderTest) -> None:
        """No setup is needed."""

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
    """Measures lease renewals. ``streams`` is the number of keepalive streams, and ``depth`` is the
    number of leases per stream."""

    name: str
    title: str
    streams: int
    depth: int

    def prepare(self, server: ServerUnderTest) -> None:
        """No setup is needed, because each round grants its own leases."""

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
    """Sends JSON requests over HTTP/1.1. ``make_factory`` takes the key prefix for a round and
    returns a function that builds the requests. ``check`` validates a sample of the responses."""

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
        load = gateway_load.GatewayLoadGenerator(server.port, self.make_factory(prefix), self.check)
        meter = CpuMeter(server)
        try:
            timings = load.run(settings.warm_up, settings.seconds, meter)
        finally:
            load.close()
        run_with_client(server, lambda client: self.verify(client, prefix, load.ok_count))
        return compute_round_metrics(timings, meter)


class LeaseGrantWorkload:
    """Measures lease grants, and verifies them by counting the leases before and after."""

    name = "lease-grant"
    title = "lease grant, 10 x 10"

    def prepare(self, server: ServerUnderTest) -> None:
        """No setup is needed."""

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
            lambda prefix: request_templates.make_lease_grant_source(LEASE_TTL_SECONDS),
            verify=lambda client, prefix, count: ok_counts.append(count),
        )
        sample = unary.run_round(server, round_number, settings)
        # Each connection starts with an extra request that fills the HPACK table. That request is
        # not included in ``ok_counts``, but it does grant a lease.
        expected = before + ok_counts[0] + unary.connections
        actual = count_leases(server)
        if actual != expected:
            raise LoadError(f"{actual} leases exist, though {expected} were granted")
        return sample


@dataclass(frozen=True, slots=True)
class StartupWorkload:
    """Measures the time from launching a member to its first successful put. If ``puts_in_log`` is
    0, every start uses a new data directory."""

    name: str
    title: str
    puts_in_log: int

    def prepare(self, server: ServerUnderTest) -> None:
        if self.puts_in_log:
            send_requests(server, request_templates.make_put_source(b"logged/"), self.puts_in_log)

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
    """Send a fixed number of requests as fast as the server handles them."""
    loop = EpollLoop()
    try:
        load = LoadConnectionGroup(loop, [server.port], connections, source, indexed=False)
        ClosedLoopGenerator(load, depth).send_requests(requests)
    finally:
        loop.close()


def count_leases(server: ServerUnderTest) -> int:
    """Return the number of leases on a server."""
    client = GrpcClient(server.port)
    try:
        response = client.call(api.LEASE_LIST, pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)
        return len(response.leases)
    finally:
        client.close()


def make_token_variant(workload: UnaryWorkload) -> UnaryWorkload:
    """Label a workload as authenticated. The ``-token`` suffix enables auth on the member."""
    assert workload.name.endswith("-token"), workload.name
    return replace(workload, title=f"{workload.title}, with a token")


class LoginWorkload:
    """Measures the maximum login rate, and the latency of puts that run at the same time."""

    name = "login-token"
    title = f"logins, {CONCURRENT_LOGINS} at a time, with {BACKGROUND_PUT_RATE} puts/s"

    def prepare(self, server: ServerUnderTest) -> None:
        """No setup is needed."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        prefix = b"%s/%d/" % (self.name.encode(), round_number)
        loop = EpollLoop()
        try:
            load = LoadConnectionGroup(
                loop, [server.port], 10, request_templates.make_put_source(prefix), settings.indexed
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
            **meter.compute_cpu_metrics(max(1, logins)),
        }


class LoginLoadGenerator:
    """Clients that log in repeatedly. ``end_times`` records when each login completed."""

    def __init__(self, port: int, loop: EpollLoop) -> None:
        self.end_times: list[float] = []
        self._loop = loop
        self._calls: dict[Http2SocketChannel, tuple[GrpcClient, api.RpcCall]] = {}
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

    def on_response(self, channel: Http2SocketChannel, done: list[int]) -> None:
        client, call = self._calls[channel]
        client.complete_calls(done)
        if call.ended_at is not None:
            if not call.parse_response(pb.AuthenticateResponse).token:
                raise LoadError("a login returned no token")
            self.end_times.append(call.ended_at)
            self._log_in(client)


def _make_put_workload(name: str, connections: int, depth: int) -> UnaryWorkload:
    title = f"put 256 B, {connections} connections x {depth}"
    return UnaryWorkload(
        name, title, connections, depth, request_templates.make_put_source, verify=verify_puts
    )


def make_tls_variant(workload: UnaryWorkload) -> UnaryWorkload:
    """Make a workload connect over TLS. The ``-tls`` suffix enables TLS on the member."""
    assert workload.name.endswith("-tls"), workload.name
    return replace(workload, title=f"{workload.title}, over TLS", select_ports=select_all_ports)


def put_single_key(client: GrpcClient) -> None:
    client.put_keys([b"one"], VALUE)


def _make_get_workload(name: str, title: str, serializable: bool) -> UnaryWorkload:
    def make_source(prefix: bytes) -> RequestSource:
        return request_templates.make_single_key_get_source(
            b"one", len(VALUE), serializable=serializable
        )

    return UnaryWorkload(name, title, 10, 10, make_source, fill=put_single_key)


def _make_numbered_keys(prefix: bytes, keys: int) -> list[bytes]:
    return [prefix + b"%012d" % number for number in range(keys)]


def _make_mixed_source(prefix: bytes) -> RequestSource:
    reads = request_templates.make_random_get_source(b"mixed-keys/", MIXED_KEYS, len(VALUE))
    return request_templates.MixedReadWriteSource(
        reads, request_templates.make_put_source(prefix), READS_PER_WRITE + 1
    )


def list_standard_workloads() -> list[Workload]:
    """Return the default workloads, in the order in which they run."""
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
            lambda prefix: request_templates.make_range_source(
                b"range-keys/", RANGE_KEYS, len(VALUE)
            ),
            fill=lambda client: client.put_keys(
                _make_numbered_keys(b"range-keys/", RANGE_KEYS), VALUE
            ),
        ),
        UnaryWorkload(
            "txn-swap",
            "txn compare-and-swap, 10 x 10",
            10,
            10,
            lambda prefix: request_templates.CompareAndSwapSource(prefix, VALUE),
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
            gateway_load.make_put_factory,
            gateway_load.check_put_response,
            verify=verify_puts,
        ),
        GatewayWorkload(
            "gateway-range",
            "linearizable get of one key through the JSON gateway, 10 x 10",
            lambda prefix: gateway_load.make_get_factory(b"one"),
            gateway_load.check_get_response,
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
            "start-existing", f"start to first put, {PUTS_IN_LOG:,} puts in the log", PUTS_IN_LOG
        ),
    ]
