"""Compare Kvorum's proxies with those of etcd 3.7. All proxies forward to etcd 3.7 members.

Both gRPC proxies must give the same responses as the member, except for the known etcd bugs listed
in `proxy_scenarios`. The tests also fail if one of those bugs no longer occurs.
"""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from harness.grpc_client import HASH_KV, MEMBER_LIST, PUT, RANGE, TXN, GrpcClient, RpcResult
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.prerequisites import skip_unless
from harness.process_cluster import start_members
from harness.random_seeds import get_session_seed
from harness.server_binaries import EtcdBinaries
from kvorum._operations.proxy.incremental_rewriter import iter_nested_messages
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.differential.request_generator import RequestGenerator
from tests.interop.differential.runner import DifferentialRunner
from tests.interop.differential.server_driver import ServerStepRunner
from tests.interop.differential.steps import RequestStep, StepKind
from tests.interop.proxy_scenarios import (
    RPCS,
    SCENARIOS,
    EtcdProxyBug,
    ResponseRecordingClient,
    enable_authentication,
    strip_cancel_header,
)

MEMBER_FLAGS = [*FAST_ELECTION_FLAGS, "--bcrypt-cost=4", "--unsafe-no-fsync", "--log-level=error"]
parametrize_namespace = pytest.mark.parametrize(
    "namespace", ["", "tenant/"], ids=["plain", "namespace"]
)


class ProxyProcess(MemberProcess):
    """A gateway or gRPC proxy process. Any ``{}`` in a flag is replaced with the address that the
    process listens on."""

    def build_command(self) -> list[str]:
        flags = [flag.format(self.endpoint) for flag in self.flags]
        return [str(self.binary), self.name, "start", f"--listen-addr={self.endpoint}", *flags]


class EtcdAndKvorumProxies(NamedTuple):
    etcd: MemberProcess
    kvorum: MemberProcess


class ProxyHarness:
    """Start members and proxies that run until the end of this test module."""

    def __init__(self, factory: MemberFactory, etcd: Path, kvorum: Path) -> None:
        self._factory, self.binaries = factory, (etcd, kvorum)
        [self.member] = self.start_members(1)
        self._shared_proxies: dict[str, EtcdAndKvorumProxies] = {}

    def start_members(self, count: int) -> list[MemberProcess]:
        members = [self._factory(self.binaries[0], flags=MEMBER_FLAGS) for _ in range(count)]
        start_members(members)
        return members

    def start_proxies(
        self, command: str, *flags: str, members: list[MemberProcess] | None = None
    ) -> EtcdAndKvorumProxies:
        for binary, member in zip(self.binaries, members or [self.member] * 2, strict=True):
            directory = self._factory.directory / f"proxy-{len(self._factory.members)}"
            proxy_flags = [f"--endpoints={member.endpoint}", *flags]
            self._factory.members.append(
                ProxyProcess(binary, directory, flags=proxy_flags, name=command)
            )
        pair = EtcdAndKvorumProxies(*self._factory.members[-2:])
        start_members(pair)
        return pair

    def get_shared_proxies(self, namespace: str) -> EtcdAndKvorumProxies:
        """Return a shared pair of gRPC proxies that report the cluster's real member list instead
        of advertising themselves."""
        if namespace not in self._shared_proxies:
            flags = f"--namespace={namespace}", "--advertise-client-url="
            self._shared_proxies[namespace] = self.start_proxies("grpc-proxy", *flags)
        return self._shared_proxies[namespace]


@pytest.fixture(scope="module")
def harness(module_members: MemberFactory, etcd37_binary: Path, kvorum: Path) -> ProxyHarness:
    return ProxyHarness(module_members, etcd37_binary, kvorum)


@parametrize_namespace
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_proxy_responses_match_member(
    harness: ProxyHarness, scenario: Callable[[ResponseRecordingClient], None], namespace: str
) -> None:
    pair = harness.get_shared_proxies(namespace)

    def run_scenario(server: MemberProcess, prefix: str) -> ResponseRecordingClient:
        with (
            GrpcClient(server.endpoint) as client,
            GrpcClient(harness.member.endpoint) as direct,
        ):
            recorder = ResponseRecordingClient(
                client, direct, prefix.encode(), is_etcd_proxy=server is pair.etcd
            )
            scenario(recorder)
            return recorder

    member, etcd_proxy, kvorum_proxy = (
        run_scenario(harness.member, ""),
        *(run_scenario(proxy, namespace) for proxy in pair),
    )
    problems = []
    for label, expected in member.responses.items():
        bug = etcd_proxy.known_bugs.get(label)
        if kvorum_proxy.responses[label] != expected:
            problems.append(
                f"{label}: Kvorum's {kvorum_proxy.responses[label]}, the member's {expected}"
            )
        if bug is None and etcd_proxy.responses[label] != expected:
            problems.append(
                f"{label}: etcd's {etcd_proxy.responses[label]}, the member's {expected}"
            )
        if bug is not None and etcd_proxy.responses[label] == expected:
            problems.append(f"{label}: this etcd proxy bug no longer occurs: {bug.value}")
    assert not problems, "\n".join(problems)


def test_scenarios_call_every_method() -> None:
    text = Path(__file__).with_name("proxy_scenarios.py").read_text()
    assert [name for name in RPCS if f'"{name}"' not in text] == []


class ProxyRequestGenerator(RequestGenerator):
    """Generates random requests, but skips any request for which a proxy's response is expected to
    differ from the member's."""

    def __init__(self, seed: int, namespace: str) -> None:
        super().__init__(seed)
        self._namespace = namespace
        self._reads: set[bytes] = set()

    def generate_batch(self, count: int) -> list[RequestStep]:
        return list(filter(self._is_comparable, super().generate_batch(count)))

    def _is_comparable(self, step: RequestStep) -> bool:
        # Send each cacheable read only once. A repeated read would be served from the cache, and
        # would report the revision of the first read.
        if _is_cacheable(step):
            is_new = step.request not in self._reads
            self._reads.add(step.request)
            return is_new
        # When the member checks a transaction for duplicate keys, it ignores open-ended delete
        # ranges. A proxy with a namespace turns them into bounded ranges, which are checked.
        if self._namespace and _has_put_in_open_delete_range(step):
            return False
        # Skip HashKV, because the namespace prefix changes the hash. Also skip large requests,
        # because they exceed the proxy's --max-send-bytes.
        return step.path != HASH_KV.path and len(step.request) < 1 << 20


def _is_cacheable(step: RequestStep) -> bool:
    return step.path == RANGE.path and getattr(step.parse_request(), "serializable", False)


def _has_put_in_open_delete_range(step: RequestStep) -> bool:
    request = step.parse_request() if step.path == TXN.path else None
    messages = [] if request is None else list(iter_nested_messages(request))
    puts = [part for part in messages if isinstance(part, pb.PutRequest)]
    deletions = [part for part in messages if isinstance(part, pb.DeleteRangeRequest)]
    return any(
        deletion.range_end == b"\0" and deletion.key <= put.key
        for deletion in deletions
        for put in puts
    )


class ProxyStepRunner(ServerStepRunner):
    """Runs the randomly generated steps on a member or a proxy."""

    def run_step(self, step: RequestStep) -> RpcResult:
        reply = super().run_step(step)
        is_watch = step.kind in (StepKind.WATCH_CREATE, StepKind.WATCH_CANCEL)
        return strip_cancel_header(reply) if is_watch else reply


@parametrize_namespace
def test_proxy_responses_match_member_for_random_requests(
    harness: ProxyHarness, namespace: str, pytestconfig: pytest.Config
) -> None:
    """Each request is sent by three routes: directly to a member, through etcd's proxy, and through
    Kvorum's proxy. Each route has its own member, so that all three see the same revisions."""
    skip_unless(bool(namespace) or pytestconfig.getoption("long"), "needs --long")
    seed = get_session_seed()
    steps = pytestconfig.getoption("diff_steps") or 250
    print(f"--seed {seed} --diff-steps {steps}")
    member, *others = harness.start_members(3)
    pair = harness.start_proxies("grpc-proxy", f"--namespace={namespace}", members=others)
    outcomes: Counter[EtcdProxyBug | None] = Counter()

    def call_both_proxies(kvorum_client: GrpcClient, step: RequestStep) -> RpcResult:
        reply = kvorum_client.call_raw(step.path, step.request)
        has_empty_key = (
            namespace and step.path == TXN.path and "key is not provided" in reply.details
        )
        # etcd's proxy mishandles empty keys (see EtcdProxyBug.EMPTY_KEY) and crashes on empty
        # operations (see the next test), so do not send it those requests.
        if not (has_empty_key or _has_empty_operation(step)):
            etcd_reply = etcd_client.call_raw(step.path, step.request)
            same = runner.comparator.normalize_reply(
                step, reply
            ) == runner.comparator.normalize_reply(step, etcd_reply)
            outcomes[None if same else _classify_difference(step, reply, etcd_reply)] += 1
        return reply

    runner = DifferentialRunner(
        ProxyStepRunner(member), ProxyStepRunner(pair.kvorum, calls=call_both_proxies)
    )
    with GrpcClient(pair.etcd.endpoint) as etcd_client:
        try:
            runner.run_generated_steps(ProxyRequestGenerator(seed, namespace), steps)
        finally:
            runner.close()
    assert outcomes[None] > steps / 2


def _has_empty_operation(step: RequestStep) -> bool:
    request = step.parse_request() if step.path == TXN.path else None
    return request is not None and pb.RequestOp() in list(iter_nested_messages(request))


def _classify_difference(
    step: RequestStep, kvorum_reply: RpcResult, etcd_reply: RpcResult
) -> EtcdProxyBug:
    """Return the known bug that explains the response of etcd's proxy. Fail if there is none."""
    if not kvorum_reply.ok and (etcd_reply.code, etcd_reply.details) == (
        "UNKNOWN",
        kvorum_reply.details,
    ):
        return EtcdProxyBug.CODE
    if _is_cacheable(step):
        return EtcdProxyBug.STALE
    raise AssertionError(
        f"{step.describe()}\nKvorum's proxy: {kvorum_reply}\netcd's proxy: {etcd_reply}"
    )


def test_empty_txn_operation_crashes_only_etcd_proxy(harness: ProxyHarness) -> None:
    pair = harness.start_proxies("grpc-proxy")
    request = pb.TxnRequest(success=[pb.RequestOp()]).SerializeToString()
    member_reply, etcd_reply, kvorum_reply = (
        _call_server(server, TXN.path, request) for server in (harness.member, *pair)
    )
    assert kvorum_reply == member_reply
    assert (etcd_reply.code, pair.etcd.wait_exit()) == ("UNAVAILABLE", 2)


@pytest.mark.parametrize(
    ("path", "size"),
    [(PUT.path, 2_000_000), (PUT.path, 5_000_000), ("/grpc.health.v1.Health/Check", 0)],
)
def test_both_proxies_reject_the_same_requests(harness: ProxyHarness, path: str, size: int) -> None:
    request = pb.PutRequest(key=b"a", value=bytes(size)).SerializeToString()
    expected, actual = (
        _call_server(proxy, path, request) for proxy in harness.get_shared_proxies("")
    )
    assert actual == expected
    assert not actual.ok


def _call_server(server: MemberProcess, path: str, request: bytes) -> RpcResult:
    with GrpcClient(server.endpoint) as client:
        return client.call_raw(path, request)


def test_registered_proxies_see_each_other(harness: ProxyHarness) -> None:
    flags = "--advertise-client-url={}", "--resolver-prefix=proxies", "--resolver-ttl=60"
    [member] = harness.start_members(1)
    pair = harness.start_proxies("grpc-proxy", *flags, "--namespace=tenant/", members=[member] * 2)

    def list_if_both_registered(proxy: MemberProcess) -> list[Any] | None:
        members = sorted(_fetch_member_list(proxy).members, key=lambda entry: entry.clientURLs[0])
        return members if len(members) == 2 else None

    expected, actual = (
        wait_for(partial(list_if_both_registered, proxy), "list of both proxies") for proxy in pair
    )
    assert actual == expected
    assert [proxy.clientURLs for proxy in actual] == sorted([proxy.endpoint] for proxy in pair)
    with GrpcClient(member.endpoint) as client:
        entries = {kv.key: kv.value for kv in client.call(RANGE, key=b"\0", range_end=b"\0").kvs}
    first, second = (
        entries[f"tenant/proxies/{proxy.endpoint}".encode()].replace(proxy.endpoint.encode(), b"")
        for proxy in pair
    )
    assert first == second


def _fetch_member_list(proxy: MemberProcess) -> Any:
    return pb.MemberListResponse.FromString(_call_server(proxy, MEMBER_LIST.path, b"").body)


@pytest.fixture(scope="module")
def advertising_proxies(harness: ProxyHarness) -> EtcdAndKvorumProxies:
    return harness.start_proxies("grpc-proxy", "--advertise-client-url={}")


def test_unregistered_proxy_lists_only_itself(advertising_proxies: EtcdAndKvorumProxies) -> None:
    expected, actual = (
        str(_fetch_member_list(proxy)).replace(proxy.endpoint, "own")
        for proxy in advertising_proxies
    )
    assert actual == expected
    assert '"own"' in actual


@pytest.mark.parametrize("path", ["/health", "/proxy/health", "/version", "/debug/pprof/", "/"])
def test_http_endpoints_match_etcd_proxy(
    advertising_proxies: EtcdAndKvorumProxies, path: str
) -> None:
    assert advertising_proxies.kvorum.http_get(path) == advertising_proxies.etcd.http_get(path)


def test_only_etcd_proxy_is_unhealthy_without_advertised_url(harness: ProxyHarness) -> None:
    assert [proxy.http_get("/proxy/health")[0] for proxy in harness.get_shared_proxies("")] == [
        503,
        200,
    ]


def test_health_passes_with_auth_and_fails_without_member(harness: ProxyHarness) -> None:
    [member] = harness.start_members(1)
    pair = harness.start_proxies("grpc-proxy", members=[member] * 2)
    with GrpcClient(member.endpoint) as client:
        recorder = ResponseRecordingClient(client, client, b"", is_etcd_proxy=False)
        enable_authentication(recorder)
    # etcd's proxy is unhealthy because its own probe has no token and is rejected.
    assert [proxy.http_get("/health")[0] for proxy in pair] == [503, 200]
    member.kill()
    with ThreadPoolExecutor() as pool:
        # The first probe may still use the old connection and report a different error.
        assert list(pool.map(lambda proxy: proxy.http_get("/health")[0], pair)) == [503, 503]
        expected, actual = pool.map(lambda proxy: proxy.http_get("/health"), pair)
    assert actual == expected
    assert actual[0] == 503


@pytest.mark.parametrize(
    ("path", "prefixes"),
    # etcd's proxy also exports Go runtime metrics, as well as server metrics that are always zero
    # in a proxy. The prefixes exclude both.
    [("/metrics", ("",)), ("/proxy/metrics", ("etcd_grpc_proxy_", "grpc_", "process_"))],
)
def test_metrics_have_the_same_names(
    advertising_proxies: EtcdAndKvorumProxies, path: str, prefixes: tuple[str, ...]
) -> None:
    def fetch_metric_names(proxy: MemberProcess) -> set[str]:
        _fetch_member_list(proxy)
        names = re.findall(r"^# TYPE (.*)", proxy.http_get(path)[1].decode(), re.MULTILINE)
        return {name for name in names if name.startswith(prefixes)}

    etcd_names, kvorum_names = map(fetch_metric_names, advertising_proxies)
    assert len(etcd_names) > 10
    assert sorted(etcd_names - kvorum_names) == []


@pytest.mark.parametrize("command", ["gateway", "grpc-proxy"])
def test_proxy_accepts_all_etcd_flags(harness: ProxyHarness, command: str, tmp_path: Path) -> None:
    def list_flags(binary: Path) -> set[str]:
        proxy = ProxyProcess(binary, tmp_path / binary.name, flags=["--help"], name=command)
        proxy.spawn()
        assert proxy.wait_exit() == 0
        return set(re.findall(r"^ +(?:-\w, )?(--[\w-]+)", proxy.log_text(), re.MULTILINE))

    etcd_flags, kvorum_flags = map(list_flags, harness.binaries)
    assert len(etcd_flags) > 5
    assert etcd_flags <= kvorum_flags


def _run_command(*command: object) -> tuple[int, str]:
    """Run a command and return its exit code and output. The output is stdout followed by the error
    message, without any log lines."""
    result = subprocess.run(
        list(map(str, command)), capture_output=True, text=True, timeout=60, check=False
    )
    return result.returncode, result.stdout + result.stderr.partition("Error: ")[2]


def test_etcdctl_output_is_the_same_through_proxies(
    harness: ProxyHarness, etcd37: EtcdBinaries
) -> None:
    commands = ["put ctl 1", "get ct --prefix", "lease revoke 404", "lock mutex echo locked"]
    servers = [
        harness.member,
        *harness.get_shared_proxies("tenant/"),
        *harness.start_proxies("gateway"),
    ]
    expected, *outputs = (
        [
            _run_command(etcd37.etcdctl, f"--endpoints={server.endpoint}", *c.split())
            for c in commands
        ]
        for server in servers
    )
    assert [code for code, _ in expected] == [0, 0, 1, 0]
    assert outputs == [expected] * 4
