"""Clusters that are more than one open member: with certificates, with three members, with an
alarm, and one of Kvorum."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Awaitable

import pytest

from kvorum.commands.tools.ctl import discovery
from kvorum.commands.tools.ctl.commands import TOOL
from kvorum.commands.tools.errors import Failure
from kvorum.commands.tools.options import parse
from kvorum.member.bootstrap.names import LookupFailed, SrvRecord
from tests.harness.binaries import Binaries
from tests.harness.certificates import Authority
from tests.harness.cluster import start_cluster
from tests.harness.member import Member, MemberFactory
from tests.harness.wait import wait_for

from .twins import QUICK_FLAGS, Printed, run_ours


def theirs(tools: Binaries, args: list[str]) -> Printed:
    done = subprocess.run([tools.etcdctl, *args], capture_output=True, timeout=30, check=False)
    return Printed(done.stdout, done.stderr.decode(), done.returncode)


# --- TLS ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def secured(new_reference: Binaries, module_members: MemberFactory, authority: Authority) -> Member:
    """It wants a certificate of everybody."""
    member = module_members(new_reference.etcd)
    pair = authority.issue("server")
    url = f"https://{member.endpoint}"
    member.flags += [*QUICK_FLAGS, f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    member.flags += [f"--cert-file={pair.cert}", f"--key-file={pair.key}"]
    member.flags += [f"--trusted-ca-file={authority.ca}", "--client-cert-auth"]
    member.spawn()
    return member


def test_certificates(new_reference: Binaries, secured: Member, authority: Authority) -> None:
    pair = authority.issue("client")
    known = ["--cert", pair.cert, "--key", pair.key]
    at = ["--endpoints", secured.endpoint, "--command-timeout", "400ms"]
    health = ["endpoint", "health", *at, *known, "--cacert", authority.ca]
    wait_for(lambda: run_ours(health, b"", {}).code == 0, "the member")
    patient = "--command-timeout=20s"  # the short one is for commands that can only time out
    for flags in (
        [*known, "--cacert", authority.ca, patient],
        [*known, "--insecure-skip-tls-verify", patient],
        known,  # the system knows no such authority
        ["--cacert", authority.ca],  # nobody knows who this is
        [],
        ["--insecure-transport=false"],
        [*known, "--cacert", "/missing"],
    ):
        args = ["put", "a", "b", *at, *flags]
        wanted, found = theirs(new_reference, args), run_ours(args, b"", {})
        assert (found.out, found.code) == (wanted.out, wanted.code), flags
    variables = {
        "ETCDCTL_ENDPOINTS": f"https://{secured.endpoint}",
        "ETCDCTL_CACERT": authority.ca,
        "ETCDCTL_CERT": pair.cert,
        "ETCDCTL_KEY": pair.key,
    }
    assert run_ours(["get", "a"], b"", variables).out == b"a\nb\n"
    assert run_ours(["top", "--interval", "100ms"], b"", variables).code == 0
    done = run_ours(["watch", "a", "--rev", "1", "--", "false"], b"", variables)
    assert (done.out[:8], done.code) == (b"PUT\na\nb\n", 1)


# --- three members ------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def three(new_reference: Binaries, module_members: MemberFactory) -> list[Member]:
    members = [module_members(new_reference.etcd, name=f"m{number}") for number in range(3)]
    start_cluster(members, *QUICK_FLAGS)
    return members


def test_leadership_moves(new_reference: Binaries, three: list[Member]) -> None:
    at = ["--endpoints", ",".join(member.endpoint for member in three)]

    def status() -> dict[str, str]:
        lines = run_ours([*at, "endpoint", "status"], b"", {}).out.decode().splitlines()
        rows = [line.split(", ") for line in lines]
        return {row[1]: row[8] for row in rows}

    for run in (lambda args: theirs(new_reference, args), lambda args: run_ours(args, b"", {})):
        before = status()
        [leader] = [member for member, leads in before.items() if leads == "true"]
        follower = next(member for member in before if member != leader)
        done = run([*at, "move-leader", follower])
        assert done.out.decode() == f"Leadership transferred from {leader} to {follower}\n"
        assert status()[follower] == "true"
    last = next(one for one in three if status_of(one) != "true")
    args = ["--endpoints", last.endpoint, "move-leader", leader]
    wanted, found = theirs(new_reference, args), run_ours(args, b"", {})
    assert found.code == wanted.code == 128
    assert found.error == wanted.error


def status_of(member: Member) -> str:
    line = run_ours(["--endpoints", member.endpoint, "endpoint", "status"], b"", {}).out.decode()
    return line.split(", ")[8]


def test_one_of_three_is_missing(new_reference: Binaries, three: list[Member]) -> None:
    """It does not keep us from the others."""
    three[2].kill()
    at = ["--endpoints", three[0].endpoint, "--command-timeout", "1s"]
    for line in ("endpoint health --cluster", "endpoint status --cluster", "endpoint hashkv"):
        args = at + line.split()
        wanted, found = theirs(new_reference, args), run_ours(args, b"", {})
        assert found.code == wanted.code
        assert len(found.out.splitlines()) == len(wanted.out.splitlines())
    every = ["--endpoints", ",".join(member.endpoint for member in reversed(three))]
    assert run_ours([*every, "put", "a", "b"], b"", {}).out == b"OK\n"
    page = run_ours([*every, "top", "--once", "--interval", "100ms"], b"", {}).out.decode()
    assert page.startswith("2 of 3 members responding")


# --- alarms, Kvorum, DNS ------------------------------------------------------------------------


def test_an_alarm(new_reference: Binaries, module_members: MemberFactory) -> None:
    server = module_members(
        new_reference.etcd, flags=[*QUICK_FLAGS, "--quota-backend-bytes=2000000"]
    ).start()
    at = ["--endpoints", server.endpoint]
    for _ in range(4):
        last = run_ours([*at, "put", "a"], b"x" * 1_000_000, {})
    assert last.error.startswith("Error: etcdserver: mvcc: database space exceeded")
    for line in (
        *(f"alarm list -w {name}" for name in ("simple", "json", "fields", "protobuf")),
        "endpoint health",
        "endpoint health -w json",
        "endpoint status -w json",
        "put b c",
    ):
        args = at + line.split()
        wanted, found = theirs(new_reference, args), run_ours(args, b"", {})
        assert found.code == wanted.code
        assert plain(found.out) == plain(wanted.out)
    done = run_ours([*at, "alarm", "disarm"], b"", {})
    assert done.out.startswith(b"memberID:")
    assert run_ours([*at, "alarm", "list"], b"", {}).out == b""


def plain(out: bytes) -> bytes:
    """Without what changes; Go's texts have one space or two, by build."""
    changing = rb'"took":"[^"]*"|"(raft\w*Index|dbSize(InUse)?)":\d+|,"storageVersion":"[^"]*"| '
    return re.sub(changing, b"", out)


@pytest.mark.parametrize(
    ("flags", "found"),
    [
        ([], ["https://a.test:1", "http://b.test:2"]),
        (["--insecure-discovery=false"], ["https://a.test:1"]),
        (["--discovery-srv-name", "x"], ["http://c.test:3"]),
    ],
)
def test_servers_that_dns_names(
    monkeypatch: pytest.MonkeyPatch, flags: list[str], found: list[str]
) -> None:
    records = {
        "etcd-client-ssl": [SrvRecord("a.test.", 1)],
        "etcd-client": [SrvRecord("b.test.", 2)],
        "etcd-client-x": [SrvRecord("c.test.", 3)],
    }

    class Names:
        def services(self, service: str, domain: str) -> Awaitable[list[SrvRecord]]:
            assert domain == "test"

            async def answer() -> list[SrvRecord]:
                await asyncio.sleep(0)
                if service not in records:
                    raise LookupFailed(f"lookup {service}: no such host")
                return records[service]

            return answer()

    monkeypatch.setattr(discovery, "Names", Names)
    assert discovery.discover(parse(TOOL, ["get", "a", "-d", "test", *flags])) == found
    with pytest.raises(Failure, match="no such host"):
        discovery.discover(parse(TOOL, ["get", "-d", "test", "--discovery-srv-name", "missing"]))
