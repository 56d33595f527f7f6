"""Tests for HTTP on the client port: routing, health checks, and validation of the Origin and Host
headers."""

from __future__ import annotations

import asyncio
import gzip
import inspect
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast
from urllib.parse import unquote

import pytest

from harness.polling import HANG_SECONDS
from kvorum._common import errors
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._member.api.http.service import HttpService, parse_host_header
from kvorum._member.config import ServerConfig, make_config, parse_urls
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._member.mvcc.store import OperationCounters
from kvorum._member.server.server import Server
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse
from kvorum._wire.http2.server.path_normalization import decode_path_for_routing
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.version import ETCD_VERSION

pytestmark = pytest.mark.interpreted_only  # compiled code rejects the fake server

NOSPACE_ALARM = pb.AlarmMember(memberID=7, alarm=pb.NOSPACE)
CORRUPT_ALARM = pb.AlarmMember(memberID=7, alarm=pb.CORRUPT)


@dataclass
class FakeHealthCheckedServer:
    """A fake server whose health is controlled by the test."""

    config: ServerConfig = field(default_factory=make_config)
    active_alarms: list[pb.AlarmMember] = field(default_factory=list)
    leader: int = 7
    learner: bool = False
    version: str = "3.7.0"
    storage_version: str = "3.7.0"
    id: int = 7
    read_error: errors.EtcdError | None = None
    consensus_error: str = ""
    read_count: int = 0
    members: dict[int, object] = field(default_factory=lambda: {7: None})
    is_leader = True
    term = 3
    committed = index = 12
    pending: dict[int, object] = field(default_factory=dict)
    failed = slow = view_count = 0
    is_defragmenting = False
    health = SimpleNamespace(rejection_error=None)
    limit = 1 << 31

    def __post_init__(self) -> None:
        self.state = self.consensus = self.writer = self
        self.versions = SimpleNamespace(storage_version=lambda: self.storage_version)
        self.alarms = self.cluster = self.raft = self.reads = self.applier = self
        self.proposer = self.quota = self.backend = self.database = self
        disk = SimpleNamespace(
            start_refresh=lambda: None, data_space=None, wal_space=None, certificates=()
        )
        self.disk = disk
        self.insight = SimpleNamespace(serve_dashboard_file=None)
        self.store = SimpleNamespace(
            get=self.get_key,
            index=LayeredIndex(),
            rev=5,
            compact_rev=-1,
            compactions=[],
            hashed_views=[],
            operations=OperationCounters(),
        )

    def get(self, kind: int = 0) -> list[pb.AlarmMember]:
        return [alarm for alarm in self.active_alarms if kind in (0, alarm.alarm)]

    def is_learner(self) -> bool:
        return self.learner

    def get_key(self, key: bytes) -> None:
        assert key == b"\0"
        if self.read_error is not None:
            raise self.read_error

    def read(self, run: Callable[[Any, Any], None], request: Any, caller: Any) -> None:
        self.read_count += 1
        if self.consensus_error:
            caller.fail(14, self.consensus_error)
        else:
            run(request, caller)

    async def wait_for_progress(self) -> None: ...

    def size(self) -> int:
        return 4096

    size_in_use = size


def make_request(
    target: str, method: str = "GET", *, secure: bool = False, **headers: str
) -> HttpRequest:
    path, _, query = target.partition("?")
    header_list = [(name.replace("_", "-"), value) for name, value in headers.items()]
    return HttpRequest(method, path, query, header_list, b"", "1.1", "127.0.0.1:5", secure)


def handle_request(
    server: FakeHealthCheckedServer, request: HttpRequest, *, metrics_listener: bool = False
) -> HttpResponse:
    async def run_handler() -> HttpResponse:
        service = HttpService(cast(Server, server), MemberMetricGroups())
        handle = service.handle_metrics if metrics_listener else service.handle
        response = handle(request)
        return await response if inspect.isawaitable(response) else response

    return asyncio.run(run_handler())


def http_get(
    target: str, server: FakeHealthCheckedServer | None = None, **headers: str
) -> HttpResponse:
    return handle_request(server or FakeHealthCheckedServer(), make_request(target, **headers))


def decode_body(response: HttpResponse) -> str:
    assert isinstance(response.body, bytes)
    return response.body.decode()


def get_header(response: HttpResponse, name: str) -> str | None:
    return next((value for key, value in response.headers if key.lower() == name), None)


class TestVersionEndpoint:
    def test_reports_server_cluster_and_storage_versions(self) -> None:
        response = http_get("/version")
        assert json.loads(decode_body(response)) == {
            "etcdserver": ETCD_VERSION,
            "etcdcluster": "3.7.0",
            "storage": "3.7.0",
        }
        assert get_header(response, "content-type") == "application/json"

    def test_reports_placeholders_for_undecided_versions(self) -> None:
        versions = json.loads(
            decode_body(
                http_get("/version", FakeHealthCheckedServer(version="", storage_version=""))
            )
        )
        assert (versions["etcdcluster"], versions["storage"]) == ("not_decided", "unknown")


HEALTH_CASES = [
    ("/health", FakeHealthCheckedServer(), ""),
    ("/health?serializable=true", FakeHealthCheckedServer(leader=0, consensus_error="x"), ""),
    ("/health", FakeHealthCheckedServer(leader=0), "RAFT NO LEADER"),
    ("/health", FakeHealthCheckedServer(active_alarms=[NOSPACE_ALARM]), "ALARM NOSPACE"),
    ("/health", FakeHealthCheckedServer(active_alarms=[CORRUPT_ALARM]), "ALARM CORRUPT"),
    (
        "/health?serializable=true",
        FakeHealthCheckedServer(active_alarms=[CORRUPT_ALARM]),
        "ALARM CORRUPT",
    ),
    ("/health?exclude=NOSPACE", FakeHealthCheckedServer(active_alarms=[NOSPACE_ALARM]), ""),
    (
        "/health?exclude=NOSPACE&exclude=CORRUPT",
        FakeHealthCheckedServer(active_alarms=[NOSPACE_ALARM, CORRUPT_ALARM]),
        "",
    ),
    (
        "/health?exclude=NOSPACE&exclude=",
        FakeHealthCheckedServer(active_alarms=[NOSPACE_ALARM, CORRUPT_ALARM]),
        "ALARM CORRUPT",
    ),
    ("/health?exclude=NOSPACE", FakeHealthCheckedServer(leader=0), "RAFT NO LEADER"),
    (
        "/health",
        FakeHealthCheckedServer(consensus_error="etcdserver: request timed out"),
        "RANGE ERROR:etcdserver: request timed out",
    ),
    (
        "/health?serializable=true",
        FakeHealthCheckedServer(read_error=errors.Corrupt()),
        "RANGE ERROR:etcdserver: corrupt cluster",
    ),
    ("/health?serializable=false", FakeHealthCheckedServer(leader=0), "RAFT NO LEADER"),
]


@pytest.mark.parametrize(("target", "server", "reason"), HEALTH_CASES)
def test_health_reports_status_and_reason(
    target: str, server: FakeHealthCheckedServer, reason: str
) -> None:
    response = http_get(target, server)
    assert response.status == (503 if reason else 200)
    healthy = "false" if reason else "true"
    end = "\n" if reason else ""
    assert decode_body(response) == f'{{"health":"{healthy}","reason":"{reason}"}}{end}'
    assert get_header(response, "content-type") == "text/plain; charset=utf-8"
    assert get_header(response, "x-content-type-options") == ("nosniff" if reason else None)


def test_health_uses_linearizable_read_by_default() -> None:
    server = FakeHealthCheckedServer()
    http_get("/health?serializable=true", server)
    assert server.read_count == 0
    http_get("/health", server)
    assert server.read_count == 1


READYZ_CHECKS = ("data_corruption", "serializable_read", "linearizable_read", "non_learner")


@pytest.mark.parametrize(
    "target",
    [
        "/livez",
        "/readyz",
        "/livez/serializable_read",
        *(f"/readyz/{name}" for name in READYZ_CHECKS),
    ],
)
def test_checks_pass_on_healthy_member(target: str) -> None:
    response = http_get(target)
    assert (response.status, decode_body(response)) == (200, "ok\n")
    assert get_header(response, "content-type") == "text/plain; charset=utf-8"
    assert get_header(response, "x-content-type-options") == "nosniff"


@pytest.mark.parametrize(
    ("target", "names"),
    [
        ("/livez?verbose", ["serializable_read"]),
        ("/readyz?verbose=false", list(READYZ_CHECKS)),
        ("/readyz/non_learner?verbose", ["non_learner"]),
        ("/readyz?verbose&exclude=non_learner&exclude=nope", list(READYZ_CHECKS[:3])),
        ("/readyz/non_learner?verbose&exclude=non_learner", ["non_learner"]),
        ("/livez?verbose&exclude=serializable_read", []),
    ],
)
def test_verbose_lists_the_checks(target: str, names: list[str]) -> None:
    assert decode_body(http_get(target)) == "".join(f"[+]{name} ok\n" for name in names) + "ok\n"


@pytest.mark.parametrize(
    ("server", "name", "reason"),
    [
        (
            FakeHealthCheckedServer(active_alarms=[CORRUPT_ALARM]),
            "data_corruption",
            "alarm activated: CORRUPT",
        ),
        (FakeHealthCheckedServer(learner=True), "non_learner", "not supported for learner"),
        (FakeHealthCheckedServer(consensus_error="no quorum"), "linearizable_read", "no quorum"),
    ],
)
def test_readyz_reports_failed_check(
    server: FakeHealthCheckedServer, name: str, reason: str
) -> None:
    response = http_get("/readyz", server)
    lines = decode_body(response).splitlines()
    assert response.status == 503
    assert f"[-]{name} failed: {reason}" in lines
    assert sum(line.startswith("[+]") for line in lines) == 3
    assert "ok" not in lines
    assert http_get(f"/readyz?exclude={name}", server).status == 200
    assert http_get(f"/readyz/{name}", server).status == 503
    assert http_get("/livez", server).status == 200


def test_nospace_alarm_does_not_fail_readyz() -> None:
    assert http_get("/readyz", FakeHealthCheckedServer(active_alarms=[NOSPACE_ALARM])).status == 200


def test_health_check_results_are_counted() -> None:
    async def run_health_checks() -> MemberMetricGroups:
        telemetry = MemberMetricGroups()
        server = FakeHealthCheckedServer()
        service = HttpService(cast(Server, server), telemetry)
        for learner in (False, True):
            server.learner = learner
            response = service.handle(make_request("/readyz/non_learner"))
            assert inspect.isawaitable(response)
            await response
        health = service.handle(make_request("/health"))
        assert inspect.isawaitable(health)
        await health
        return telemetry

    metrics = asyncio.run(run_health_checks()).health
    checks = {labels: child.value for labels, child in metrics.checks.children()}
    assert checks == {
        ("readyz", "non_learner", "success"): 1,
        ("readyz", "non_learner", "error"): 1,
    }
    assert metrics.last_result.with_labels("readyz", "non_learner").value == 0
    assert (metrics.successes.value, metrics.failures.value) == (1, 0)


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "HEAD"])
@pytest.mark.parametrize("path", ["/health", "/livez", "/readyz/non_learner", "/version"])
def test_methods_other_than_get_return_405(path: str, method: str) -> None:
    response = handle_request(FakeHealthCheckedServer(), make_request(path, method))
    assert (response.status, decode_body(response)) == (405, "Method Not Allowed\n")
    assert get_header(response, "allow") == "GET"


@pytest.mark.parametrize(
    "path",
    ["/", "/nope", "/v2/keys", "/config/local/log", "/health/", "/debug/pprof/", "/v3/kv/put"],
)
def test_unknown_paths_return_404(path: str) -> None:
    response = http_get(path)
    assert (response.status, decode_body(response)) == (404, "404 page not found\n")
    assert get_header(response, "x-content-type-options") == "nosniff"


class TestOriginAndHostChecks:
    @pytest.mark.parametrize("target", ["/version", "/health", "/nope"])
    def test_cors_header_is_sent_only_for_allowed_origins(self, target: str) -> None:
        server = FakeHealthCheckedServer(config=make_config(cors=("http://a.example:80",)))
        # Browsers omit the default port.
        for origin in ("http://a.example:80", "http://a.example"):
            allowed = http_get(target, server, origin=origin)
            assert get_header(allowed, "access-control-allow-origin") == origin
        for origin in ("http://b.example:80", ""):
            rejected = http_get(target, server, origin=origin)
            assert get_header(rejected, "access-control-allow-origin") is None

    @pytest.mark.parametrize(
        ("cors", "allowed_origins"),
        [
            ([], {"http://db:2379"}),
            (["http://a.example:80"], {"http://db:2379", "http://a.example"}),
            (["*"], {"http://db:2379", "http://a.example", "http://b.example", "null"}),
        ],
    )
    def test_requests_from_disallowed_origins_are_rejected(
        self, cors: list[str], allowed_origins: set[str]
    ) -> None:
        urls = parse_urls("http://db:2379")
        server = FakeHealthCheckedServer(config=make_config(cors=cors, advertise_client_urls=urls))
        for origin in ("http://db:2379", "http://a.example", "http://b.example", "null"):
            response = http_get("/version", server, host="DB:2379", origin=origin)
            assert response.status == (200 if origin in allowed_origins else 403), origin

    @pytest.mark.parametrize(
        ("host", "status"),
        [
            ("evil.example:2379", 403),
            ("evil.example", 403),
            ("db.example.evil.example", 403),
            ("localhost.evil.example", 403),
            ("127.0.0.1.evil.example:2379", 403),
            ("[::1", 403),
            ("", 403),
            ("db.example:2379", 200),
            ("DB.example", 200),
            ("listed.example:1", 200),
            ("localhost:2379", 200),
            ("kvorum.localhost", 200),
            ("10.0.0.1:2379", 200),
            ("[::1]:2379", 200),
        ],
    )
    def test_same_origin_requires_trusted_host_name(self, host: str, status: int) -> None:
        """With DNS rebinding, an attacker can make their own host name resolve to a member's
        address."""
        urls = parse_urls("http://db.example:2379")
        hosts = ("*", "listed.example")
        config = make_config(advertise_client_urls=urls, host_whitelist=hosts)
        server = FakeHealthCheckedServer(config=config)
        headers = {"host": host, "origin": f"http://{host}"}
        assert http_get("/version", server, **headers).status == status
        assert http_get("/version", server, host=host).status == 200, "curl sends no origin"
        if host:
            tls_request = make_request("/version", secure=True, **headers)
            assert handle_request(server, tls_request).status == 200, (
                "the certificate is valid for the name"
            )
        if status == 403 and host.startswith("evil"):
            text = decode_body(http_get("/version", server, **headers))
            assert "DNS rebinding" in text
            [flag] = re.findall(r'--cors="(.*)"', text)
            server = FakeHealthCheckedServer(config=make_config(cors=flag))
            assert http_get("/version", server, **headers).status == 200

    @pytest.mark.parametrize(
        "origin", ["https://a.example", "http://a.example:8080", "http://[::1]", "null"]
    )
    def test_suggested_cors_flag_allows_rejected_origin(self, origin: str) -> None:
        rejection = http_get("/version", FakeHealthCheckedServer(), host="db", origin=origin)
        flag = re.findall(r'--cors="(.*)"', decode_body(rejection))[0]
        server = FakeHealthCheckedServer(config=make_config(cors=flag))
        assert http_get("/version", server, host="db", origin=origin).status == 200

    @pytest.mark.parametrize("host", ["a.example", "a.example:2379"])
    def test_whitelisted_host_is_accepted(self, host: str) -> None:
        server = FakeHealthCheckedServer(config=make_config(host_whitelist=("a.example",)))
        assert http_get("/version", server, host=host).status == 200

    @pytest.mark.parametrize("host", ["b.example:2379", "127.0.0.1:2379", ""])
    def test_unlisted_host_is_rejected(self, host: str) -> None:
        server = FakeHealthCheckedServer(config=make_config(host_whitelist=("a.example",)))
        response = http_get("/version", server, host=host)
        assert response.status == 421
        assert "CVE-2018-5702" in decode_body(response)
        assert get_header(response, "access-control-allow-origin") is None

    def test_host_whitelist_is_ignored_over_tls(self) -> None:
        server = FakeHealthCheckedServer(config=make_config(host_whitelist=("a.example",)))
        request = make_request("/version", secure=True, host="b.example")
        assert handle_request(server, request).status == 200

    @pytest.mark.parametrize(
        ("host", "name"),
        [
            ("localhost:2379", "localhost"),
            ("localhost", "localhost"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("::1", "::1"),
            ("localhost:::", "localhost:::"),
            ("", ""),
        ],
    )
    def test_port_is_stripped_from_host(self, host: str, name: str) -> None:
        assert parse_host_header(host) == name


class TestMetricsListener:
    @pytest.mark.parametrize("path", ["/metrics", "/health", "/livez", "/readyz/non_learner"])
    def test_serves_metrics_and_health(self, path: str) -> None:
        server = FakeHealthCheckedServer(config=make_config(host_whitelist=("a.example",)))
        response = handle_request(
            server, make_request(path, host="b.example"), metrics_listener=True
        )
        assert response.status == 200
        assert get_header(response, "access-control-allow-origin") is None

    @pytest.mark.parametrize("path", ["/version", "/debug/vars", "/v3/kv/put", "/ui/"])
    def test_other_paths_return_404(self, path: str) -> None:
        assert (
            handle_request(
                FakeHealthCheckedServer(), make_request(path), metrics_listener=True
            ).status
            == 404
        )


class TestDebugEndpoints:
    def test_debug_vars_reports_raft_status(self) -> None:
        response = http_get("/debug/vars")
        variables = json.loads(decode_body(response))
        assert variables.keys() == {"cmdline", "file_descriptor_limit", "memstats", "raft.status"}
        assert variables["raft.status"] == {
            "id": "7",
            "term": 3,
            "commit": 12,
            "lead": "7",
            "raftState": "StateLeader",
            "applied": 12,
        }
        assert get_header(response, "content-type") == "application/json; charset=utf-8"

    @pytest.mark.parametrize(
        "config", [make_config(enable_pprof=True), make_config(log_level="debug")]
    )
    def test_pprof_is_served_when_enabled(self, config: ServerConfig) -> None:
        server = FakeHealthCheckedServer(config=config)
        redirect = http_get("/debug/pprof", server)
        assert (redirect.status, get_header(redirect, "location")) == (307, "/debug/pprof/")
        assert "goroutine" in decode_body(http_get("/debug/pprof/", server))
        assert "thread MainThread:" in decode_body(http_get("/debug/pprof/goroutine", server))
        assert decode_body(http_get("/debug/pprof/cmdline", server))
        assert http_get("/debug/pprof/profile?seconds=0", server).status == 400
        assert http_get("/debug/pprof/profile?seconds=x", server).status == 400

    def test_concurrent_profile_is_rejected(self) -> None:
        server = FakeHealthCheckedServer(config=make_config(enable_pprof=True))

        async def run_scenario() -> None:
            service = HttpService(cast(Server, server), MemberMetricGroups())
            first, second = (
                service.handle(make_request(f"/debug/pprof/{name}")) for name in ("profile", "heap")
            )
            assert inspect.isawaitable(first)
            assert inspect.isawaitable(second)
            task = asyncio.ensure_future(first)
            await asyncio.sleep(0)
            assert (await second).status == 500
            task.cancel()  # simulates a client disconnect
            with pytest.raises(asyncio.CancelledError):
                await task
            third = service.handle(make_request("/debug/pprof/heap"))
            assert inspect.isawaitable(third)
            assert (await third).status == 200

        asyncio.run(asyncio.wait_for(run_scenario(), HANG_SECONDS))


def test_metrics_are_compressed_when_client_accepts_gzip() -> None:
    uncompressed = http_get("/metrics")
    compressed = http_get("/metrics", accept_encoding="gzip, deflate")
    assert get_header(uncompressed, "content-encoding") is None
    assert get_header(compressed, "content-encoding") == "gzip"
    assert isinstance(compressed.body, bytes)
    assert b"etcd_server_has_leader 1\n" in gzip.decompress(compressed.body)
    expected = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores"
    assert (
        get_header(uncompressed, "content-type")
        == get_header(compressed, "content-type")
        == expected
    )


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/v3/kv/range", "/v3/kv/range"),
        ("/%76%33/kv%2frange", "/v3/kv%2Frange"),
        ("/v3%2fkv/range", "/v3%2Fkv/range"),
        # The unescaped braces make this path invalid, so it is decoded and escaped again, which
        # turns %2f into a real slash.
        ("/v3%2f{}", "/v3/{}"),
    ],
)
def test_path_is_normalized_for_routing(path: str, expected: str) -> None:
    """The expected values were observed on etcd 3.7."""
    assert decode_path_for_routing(path) == expected


@pytest.mark.parametrize(
    ("path", "expected"),
    [("/v3/a[%62", "/v3/a[%62"), ("/v3beta/a[%62", "/v3/a%5Bb"), ("/v3beta/a%2Fb", "/v3/a/b")],
)
def test_legacy_path_is_escaped_again_before_redirect(path: str, expected: str) -> None:
    redirect = http_get(f"{path}//", FakeHealthCheckedServer())
    assert unquote(get_header(redirect, "location") or "") == f"{expected}/"
