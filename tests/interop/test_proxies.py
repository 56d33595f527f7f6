"""Kvorum's proxies and those of etcd 3.7, in front of etcd 3.7 members.

Kvorum's gRPC proxy must answer like the member. So must etcd's, except for the flaws listed in
`proxy_stories`, and the tests fail if one of those is gone.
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

from kvorum.common.pb import etcdserverpb as pb
from kvorum.proxy.messages import parts
from tests.harness.binaries import Binaries
from tests.harness.cluster import start_all
from tests.harness.member import QUICK, Member, MemberFactory
from tests.harness.need import allow
from tests.harness.rpc import HASH_KV, MEMBER_LIST, PUT, RANGE, TXN, Client, Reply
from tests.harness.seeds import session_seed
from tests.harness.wait import wait_for
from tests.interop.differential.generator import Generator
from tests.interop.differential.runner import Runner
from tests.interop.differential.steps import Kind, Step
from tests.interop.differential.target import Target
from tests.interop.proxy_stories import (
    RPCS,
    STORIES,
    Flaw,
    Way,
    enable_authentication,
    without_last_header,
)

MEMBER_FLAGS = [*QUICK, "--bcrypt-cost=4", "--unsafe-no-fsync", "--log-level=error"]
NAMESPACES = pytest.mark.parametrize("namespace", ["", "tenant/"], ids=["plain", "namespace"])


class Proxy(Member):
    """A gateway or a gRPC proxy. ``{}`` in its flags represents its own address."""

    def command(self) -> list[str]:
        flags = [flag.format(self.endpoint) for flag in self.flags]
        return [str(self.binary), self.name, "start", f"--listen-addr={self.endpoint}", *flags]


class Pair(NamedTuple):
    theirs: Member
    ours: Member


class Stage:
    """Starts members and proxies, which run until the last test of this module has ended."""

    def __init__(self, factory: MemberFactory, etcd: Path, kvorum: Path) -> None:
        self._factory, self.programs = factory, (etcd, kvorum)
        [self.member] = self.members(1)
        self._shared: dict[str, Pair] = {}

    def members(self, count: int) -> list[Member]:
        members = [self._factory(self.programs[0], flags=MEMBER_FLAGS) for _ in range(count)]
        start_all(members)
        return members

    def proxies(self, command: str, *flags: str, members: list[Member] | None = None) -> Pair:
        for program, member in zip(self.programs, members or [self.member] * 2, strict=True):
            folder = self._factory.folder / f"proxy-{len(self._factory.made)}"
            own = [f"--endpoints={member.endpoint}", *flags]
            self._factory.made.append(Proxy(program, folder, flags=own, name=command))
        pair = Pair(*self._factory.made[-2:])
        start_all(pair)
        return pair

    def shared(self, namespace: str) -> Pair:
        """Return gRPC proxies that pass on the cluster's member list."""
        if namespace not in self._shared:
            flags = f"--namespace={namespace}", "--advertise-client-url="
            self._shared[namespace] = self.proxies("grpc-proxy", *flags)
        return self._shared[namespace]


@pytest.fixture(scope="module")
def stage(module_members: MemberFactory, new_etcd: Path, kvorum: Path) -> Stage:
    return Stage(module_members, new_etcd, kvorum)


@NAMESPACES
@pytest.mark.parametrize("story", STORIES)
def test_requests_get_the_same_answers(
    stage: Stage, story: Callable[[Way], None], namespace: str
) -> None:
    pair = stage.shared(namespace)

    def play(server: Member, prefix: str) -> Way:
        with Client(server.endpoint) as client, Client(stage.member.endpoint) as direct:
            way = Way(client, direct, prefix.encode(), flawed=server is pair.theirs)
            story(way)
            return way

    member, theirs, ours = play(stage.member, ""), *(play(one, namespace) for one in pair)
    problems = []
    for label, expected in member.answers.items():
        flaw = theirs.flaws.get(label)
        if ours.answers[label] != expected:
            problems.append(f"{label}: Kvorum's {ours.answers[label]}, the member's {expected}")
        if flaw is None and theirs.answers[label] != expected:
            problems.append(f"{label}: etcd's {theirs.answers[label]}, the member's {expected}")
        if flaw is not None and theirs.answers[label] == expected:
            problems.append(f"{label}: it is no longer true of etcd's proxy that {flaw.value}")
    assert not problems, "\n".join(problems)


def test_the_stories_call_every_method() -> None:
    text = Path(__file__).with_name("proxy_stories.py").read_text()
    assert [name for name in RPCS if f'"{name}"' not in text] == []


class Requests(Generator):
    """Random requests, except those that a proxy cannot answer like the member."""

    def __init__(self, seed: int, namespace: str) -> None:
        super().__init__(seed)
        self._namespace = namespace
        self._reads: set[bytes] = set()

    def take(self, count: int) -> list[Step]:
        return list(filter(self._is_comparable, super().take(count)))

    def _is_comparable(self, step: Step) -> bool:
        if _may_be_cached(step):  # a response from the cache has the revision of the first read
            is_new = step.request not in self._reads
            self._reads.add(step.request)
            return is_new
        # A member's check for duplicate keys misses open ranges, but a namespace gives them an end.
        if self._namespace and _puts_into_open_deletion(step):
            return False
        # Hashes include the namespace, and large requests exceed --max-send-bytes.
        return step.path != HASH_KV.path and len(step.request) < 1 << 20


def _may_be_cached(step: Step) -> bool:
    return step.path == RANGE.path and getattr(step.parsed(), "serializable", False)


def _puts_into_open_deletion(step: Step) -> bool:
    request = step.parsed() if step.path == TXN.path else None
    found = [] if request is None else list(parts(request))
    puts = [part for part in found if isinstance(part, pb.PutRequest)]
    deletions = [part for part in found if isinstance(part, pb.DeleteRangeRequest)]
    return any(one.range_end == b"\0" and one.key <= put.key for one in deletions for put in puts)


class Side(Target):
    """A member or a proxy that gets the random requests."""

    def run_one(self, step: Step) -> Reply:
        reply = super().run_one(step)
        is_watch = step.kind in (Kind.WATCH_CREATE, Kind.WATCH_CANCEL)
        return without_last_header(reply) if is_watch else reply


@NAMESPACES
def test_random_requests_get_the_same_answers(
    stage: Stage, namespace: str, pytestconfig: pytest.Config
) -> None:
    """Writes change the revision, so each way needs a member of its own to keep them equal."""
    allow(bool(namespace) or pytestconfig.getoption("long"), "needs --long")
    seed = session_seed()
    steps = pytestconfig.getoption("diff_steps") or 250
    print(f"--seed {seed} --diff-steps {steps}")
    member, *others = stage.members(3)
    pair = stage.proxies("grpc-proxy", f"--namespace={namespace}", members=others)
    outcomes: Counter[Flaw | None] = Counter()

    def ask_both(ours: Client, step: Step) -> Reply:
        reply = ours.raw(step.path, step.request)
        accepted = namespace and step.path == TXN.path and "key is not provided" in reply.details
        if not (accepted or _has_empty_operation(step)):  # see Flaw.EMPTY_KEY and the next test
            other = theirs.raw(step.path, step.request)
            same = runner.comparer.normal(step, reply) == runner.comparer.normal(step, other)
            outcomes[None if same else _flaw(step, reply, other)] += 1
        return reply

    runner = Runner(Side(member), Side(pair.ours, calls=ask_both))
    with Client(pair.theirs.endpoint) as theirs:
        try:
            runner.generate(Requests(seed, namespace), steps)
        finally:
            runner.close()
    assert outcomes[None] > steps / 2


def _has_empty_operation(step: Step) -> bool:
    request = step.parsed() if step.path == TXN.path else None
    return request is not None and pb.RequestOp() in list(parts(request))


def _flaw(step: Step, ours: Reply, theirs: Reply) -> Flaw:
    """Return why etcd's proxy has answered differently. Fail if there is no known reason."""
    if not ours.ok and (theirs.code, theirs.details) == ("UNKNOWN", ours.details):
        return Flaw.CODE
    if _may_be_cached(step):
        return Flaw.STALE
    raise AssertionError(f"{step.describe()}\nKvorum's proxy: {ours}\netcd's proxy: {theirs}")


def test_an_empty_operation_only_crashes_etcds_proxy(stage: Stage) -> None:
    pair = stage.proxies("grpc-proxy")
    request = pb.TxnRequest(success=[pb.RequestOp()]).SerializeToString()
    member, theirs, ours = (_call(one, TXN.path, request) for one in (stage.member, *pair))
    assert ours == member
    assert (theirs.code, pair.theirs.wait_exit()) == ("UNAVAILABLE", 2)


@pytest.mark.parametrize(
    ("path", "size"),
    [(PUT.path, 2_000_000), (PUT.path, 5_000_000), ("/grpc.health.v1.Health/Check", 0)],
)
def test_both_proxies_refuse_the_same(stage: Stage, path: str, size: int) -> None:
    request = pb.PutRequest(key=b"a", value=bytes(size)).SerializeToString()
    theirs, ours = (_call(one, path, request) for one in stage.shared(""))
    assert ours == theirs
    assert not ours.ok


def _call(server: Member, path: str, request: bytes) -> Reply:
    with Client(server.endpoint) as client:
        return client.raw(path, request)


def test_registered_proxies_see_each_other(stage: Stage) -> None:
    flags = "--advertise-client-url={}", "--resolver-prefix=proxies", "--resolver-ttl=60"
    [member] = stage.members(1)
    pair = stage.proxies("grpc-proxy", *flags, "--namespace=tenant/", members=[member] * 2)

    def both_listed(proxy: Member) -> list[Any] | None:
        found = sorted(_member_list(proxy).members, key=lambda one: one.clientURLs[0])
        return found if len(found) == 2 else None

    theirs, ours = (wait_for(partial(both_listed, one), "list of both proxies") for one in pair)
    assert ours == theirs
    assert [one.clientURLs for one in ours] == sorted([one.endpoint] for one in pair)
    with Client(member.endpoint) as client:
        entries = {kv.key: kv.value for kv in client.call(RANGE, key=b"\0", range_end=b"\0").kvs}
    first, second = (
        entries[f"tenant/proxies/{one.endpoint}".encode()].replace(one.endpoint.encode(), b"")
        for one in pair
    )
    assert first == second


def _member_list(proxy: Member) -> Any:
    return pb.MemberListResponse.FromString(_call(proxy, MEMBER_LIST.path, b"").body)


@pytest.fixture(scope="module")
def advertised(stage: Stage) -> Pair:
    return stage.proxies("grpc-proxy", "--advertise-client-url={}")


def test_a_proxy_that_is_not_registered_lists_only_itself(advertised: Pair) -> None:
    theirs, ours = (str(_member_list(one)).replace(one.endpoint, "own") for one in advertised)
    assert ours == theirs
    assert '"own"' in ours


@pytest.mark.parametrize("path", ["/health", "/proxy/health", "/version", "/debug/pprof/", "/"])
def test_pages_are_the_same(advertised: Pair, path: str) -> None:
    assert advertised.ours.http(path) == advertised.theirs.http(path)


def test_only_etcds_proxy_needs_to_advertise_an_address_to_be_healthy(stage: Stage) -> None:
    assert [one.http("/proxy/health")[0] for one in stage.shared("")] == [503, 200]


def test_health_with_authentication_and_without_a_member(stage: Stage) -> None:
    [member] = stage.members(1)
    pair = stage.proxies("grpc-proxy", members=[member] * 2)
    with Client(member.endpoint) as client:
        way = Way(client, client, b"", flawed=False)
        enable_authentication(way)
    # etcd's proxy reports that its own request, which has no token, was refused.
    assert [one.http("/health")[0] for one in pair] == [503, 200]
    member.kill()
    with ThreadPoolExecutor() as pool:
        # The first check may still use the old connection, and then gives that as the reason.
        assert list(pool.map(lambda one: one.http("/health")[0], pair)) == [503, 503]
        theirs, ours = pool.map(lambda one: one.http("/health"), pair)
    assert ours == theirs
    assert ours[0] == 503


@pytest.mark.parametrize(
    ("path", "wanted"),
    # etcd's proxy also lists Go's metrics, and those of a member, which are always zero there.
    [("/metrics", ("",)), ("/proxy/metrics", ("etcd_grpc_proxy_", "grpc_", "process_"))],
)
def test_metrics_have_the_same_names(advertised: Pair, path: str, wanted: tuple[str, ...]) -> None:
    def names(proxy: Member) -> set[str]:
        _member_list(proxy)
        found = re.findall(r"^# TYPE (.*)", proxy.http(path)[1].decode(), re.MULTILINE)
        return {name for name in found if name.startswith(wanted)}

    theirs, ours = map(names, advertised)
    assert len(theirs) > 10
    assert sorted(theirs - ours) == []


@pytest.mark.parametrize("command", ["gateway", "grpc-proxy"])
def test_all_of_etcds_flags_exist(stage: Stage, command: str, tmp_path: Path) -> None:
    def flags(program: Path) -> set[str]:
        proxy = Proxy(program, tmp_path / program.name, flags=["--help"], name=command)
        proxy.spawn()
        assert proxy.wait_exit() == 0
        return set(re.findall(r"^ +(?:-\w, )?(--[\w-]+)", proxy.log_text(), re.MULTILINE))

    theirs, ours = map(flags, stage.programs)
    assert len(theirs) > 5
    assert theirs <= ours


def _run(*command: object) -> tuple[int, str]:
    """Return the exit code, and the output with the error message, but without the log."""
    done = subprocess.run(
        list(map(str, command)), capture_output=True, text=True, timeout=60, check=False
    )
    return done.returncode, done.stdout + done.stderr.partition("Error: ")[2]


def test_etcdctl_prints_the_same(stage: Stage, new_reference: Binaries) -> None:
    commands = ["put ctl 1", "get ct --prefix", "lease revoke 404", "lock mutex echo locked"]
    servers = [stage.member, *stage.shared("tenant/"), *stage.proxies("gateway")]
    member, *others = (
        [_run(new_reference.etcdctl, f"--endpoints={one.endpoint}", *c.split()) for c in commands]
        for one in servers
    )
    assert [code for code, _ in member] == [0, 0, 1, 0]
    assert others == [member] * 4
