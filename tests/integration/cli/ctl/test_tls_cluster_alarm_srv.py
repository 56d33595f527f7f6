"""Test kvorumctl with TLS, a three-member cluster, an active alarm, and DNS discovery."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Awaitable

import pytest

from harness.certificates import CertificateAuthority
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.process_cluster import start_cluster
from harness.server_binaries import EtcdBinaries
from kvorum._cli.ctl import srv_discovery
from kvorum._cli.ctl.command_definitions import ROOT_COMMAND
from kvorum._cli.framework.argparser import parse_command_line
from kvorum._cli.framework.errors import CommandError
from kvorum._member.bootstrap.dns_resolver import DnsLookupError, SrvRecord
from tests.integration.cli.ctl.etcdctl_comparison import (
    FAST_SERVER_FLAGS,
    CommandResult,
    run_kvorumctl,
)


def run_etcdctl(binaries: EtcdBinaries, args: list[str]) -> CommandResult:
    result = subprocess.run(
        [binaries.etcdctl, *args], capture_output=True, timeout=HANG_SECONDS, check=False
    )
    return CommandResult(result.stdout, result.stderr.decode(), result.returncode)


# --- TLS ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def tls_member(
    etcd37: EtcdBinaries, module_members: MemberFactory, ca: CertificateAuthority
) -> MemberProcess:
    """An etcd member that requires client certificates."""
    member = module_members(etcd37.etcd)
    pair = ca.issue("server")
    url = f"https://{member.endpoint}"
    member.flags += [
        *FAST_SERVER_FLAGS,
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
    ]
    member.flags += [f"--cert-file={pair.cert}", f"--key-file={pair.key}"]
    member.flags += [f"--trusted-ca-file={ca.ca_file}", "--client-cert-auth"]
    member.spawn()
    return member


def test_tls_flags_behave_like_etcdctl(
    etcd37: EtcdBinaries, tls_member: MemberProcess, ca: CertificateAuthority
) -> None:
    pair = ca.issue("client")
    cert_flags = ["--cert", pair.cert, "--key", pair.key]
    base_args = ["--endpoints", tls_member.endpoint, "--command-timeout", "400ms"]
    health = ["endpoint", "health", *base_args, *cert_flags, "--cacert", ca.ca_file]
    wait_for(lambda: run_kvorumctl(health, b"", {}).code == 0, "the member")
    # Override the short timeout for the commands that are expected to succeed.
    long_timeout = "--command-timeout=20s"
    for flags in (
        [*cert_flags, "--cacert", ca.ca_file, long_timeout],
        [*cert_flags, "--insecure-skip-tls-verify", long_timeout],
        cert_flags,  # the CA is not in the system trust store
        ["--cacert", ca.ca_file],  # no client certificate
        [],
        ["--insecure-transport=false"],
        [*cert_flags, "--cacert", "/missing"],
    ):
        args = ["put", "a", "b", *base_args, *flags]
        expected, actual = run_etcdctl(etcd37, args), run_kvorumctl(args, b"", {})
        assert (actual.out, actual.code) == (expected.out, expected.code), flags
    variables = {
        "ETCDCTL_ENDPOINTS": f"https://{tls_member.endpoint}",
        "ETCDCTL_CACERT": ca.ca_file,
        "ETCDCTL_CERT": pair.cert,
        "ETCDCTL_KEY": pair.key,
    }
    assert run_kvorumctl(["get", "a"], b"", variables).out == b"a\nb\n"
    assert run_kvorumctl(["top", "--interval", "100ms"], b"", variables).code == 0
    result = run_kvorumctl(["watch", "a", "--rev", "1", "--", "false"], b"", variables)
    assert (result.out[:8], result.code) == (b"PUT\na\nb\n", 1)


# --- three members ------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def three_members(etcd37: EtcdBinaries, module_members: MemberFactory) -> list[MemberProcess]:
    members = [module_members(etcd37.etcd, name=f"m{number}") for number in range(3)]
    start_cluster(members, *FAST_SERVER_FLAGS)
    return members


def test_move_leader_transfers_leadership(
    etcd37: EtcdBinaries, three_members: list[MemberProcess]
) -> None:
    base_args = ["--endpoints", ",".join(member.endpoint for member in three_members)]

    def get_leader_flags() -> dict[str, str]:
        lines = run_kvorumctl([*base_args, "endpoint", "status"], b"", {}).out.decode().splitlines()
        rows = [line.split(", ") for line in lines]
        return {row[1]: row[8] for row in rows}

    for run in (lambda args: run_etcdctl(etcd37, args), lambda args: run_kvorumctl(args, b"", {})):
        before = get_leader_flags()
        [leader] = [member for member, is_leader in before.items() if is_leader == "true"]
        follower = next(member for member in before if member != leader)
        result = run([*base_args, "move-leader", follower])
        assert result.out.decode() == f"Leadership transferred from {leader} to {follower}\n"
        assert get_leader_flags()[follower] == "true"
    non_leader = next(member for member in three_members if read_is_leader_column(member) != "true")
    args = ["--endpoints", non_leader.endpoint, "move-leader", leader]
    expected, actual = run_etcdctl(etcd37, args), run_kvorumctl(args, b"", {})
    assert actual.code == expected.code == 128
    assert actual.error == expected.error


def read_is_leader_column(member: MemberProcess) -> str:
    line = run_kvorumctl(
        ["--endpoints", member.endpoint, "endpoint", "status"], b"", {}
    ).out.decode()
    return line.split(", ")[8]


def test_commands_work_with_one_member_down(
    etcd37: EtcdBinaries, three_members: list[MemberProcess]
) -> None:
    """Commands still work through the two remaining members after the third is killed."""
    three_members[2].kill()
    base_args = ["--endpoints", three_members[0].endpoint, "--command-timeout", "1s"]
    for line in ("endpoint health --cluster", "endpoint status --cluster", "endpoint hashkv"):
        args = base_args + line.split()
        expected, actual = run_etcdctl(etcd37, args), run_kvorumctl(args, b"", {})
        assert actual.code == expected.code
        assert len(actual.out.splitlines()) == len(expected.out.splitlines())
    all_endpoints = ["--endpoints", ",".join(member.endpoint for member in reversed(three_members))]
    assert run_kvorumctl([*all_endpoints, "put", "a", "b"], b"", {}).out == b"OK\n"
    output = run_kvorumctl(
        [*all_endpoints, "top", "--once", "--interval", "100ms"], b"", {}
    ).out.decode()
    assert output.startswith("2 of 3 members responding")


# --- alarms and DNS discovery ---------------------------------------------------------------------


def test_output_matches_etcdctl_during_alarm(
    etcd37: EtcdBinaries, module_members: MemberFactory
) -> None:
    server = module_members(
        etcd37.etcd, flags=[*FAST_SERVER_FLAGS, "--quota-backend-bytes=2000000"]
    ).start()
    base_args = ["--endpoints", server.endpoint]
    # etcd only counts a write toward the quota after its next commit.
    error = wait_for(
        lambda: run_kvorumctl([*base_args, "put", "a"], b"x" * 1_000_000, {}).error or None,
        "the quota",
    )
    assert error.startswith("Error: etcdserver: mvcc: database space exceeded")
    for line in (
        *(f"alarm list -w {name}" for name in ("simple", "json", "fields", "protobuf")),
        "endpoint health",
        "endpoint health -w json",
        "endpoint status -w json",
        "put b c",
    ):
        args = base_args + line.split()
        expected, actual = run_etcdctl(etcd37, args), run_kvorumctl(args, b"", {})
        assert actual.code == expected.code
        assert normalize_output(actual.out) == normalize_output(expected.out)
    result = run_kvorumctl([*base_args, "alarm", "disarm"], b"", {})
    assert result.out.startswith(b"memberID:")
    assert run_kvorumctl([*base_args, "alarm", "list"], b"", {}).out == b""


def normalize_output(out: bytes) -> bytes:
    """Remove values that vary between runs. Also remove spaces, because the spacing varies between
    builds of etcdctl."""
    volatile = rb'"took":"[^"]*"|"(raft\w*Index|dbSize(InUse)?)":\d+|,"storageVersion":"[^"]*"| '
    return re.sub(volatile, b"", out)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ([], ["https://a.test:1", "http://b.test:2"]),
        (["--insecure-discovery=false"], ["https://a.test:1"]),
        (["--discovery-srv-name", "x"], ["http://c.test:3"]),
    ],
)
def test_endpoints_are_discovered_from_srv_records(
    monkeypatch: pytest.MonkeyPatch, flags: list[str], expected: list[str]
) -> None:
    records = {
        "etcd-client-ssl": [SrvRecord("a.test.", 1)],
        "etcd-client": [SrvRecord("b.test.", 2)],
        "etcd-client-x": [SrvRecord("c.test.", 3)],
    }

    class FakeResolver:
        def resolve_srv(self, service: str, domain: str) -> Awaitable[list[SrvRecord]]:
            assert domain == "test"

            async def resolve() -> list[SrvRecord]:
                await asyncio.sleep(0)
                if service not in records:
                    raise DnsLookupError(f"lookup {service}: no such host")
                return records[service]

            return resolve()

    monkeypatch.setattr(srv_discovery, "DnsResolver", FakeResolver)
    assert (
        srv_discovery.discover_srv_endpoints(
            parse_command_line(ROOT_COMMAND, ["get", "a", "-d", "test", *flags])
        )
        == expected
    )
    with pytest.raises(CommandError, match="no such host"):
        srv_discovery.discover_srv_endpoints(
            parse_command_line(
                ROOT_COMMAND, ["get", "-d", "test", "--discovery-srv-name", "missing"]
            )
        )
