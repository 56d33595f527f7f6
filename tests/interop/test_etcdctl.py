"""The stock etcdctl prints the same output for etcd and for the server under test."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.etcdctl_runner import EtcdctlCommand, EtcdctlRunner
from harness.grpc_client import ALARM, PUT, GrpcClient
from harness.member_process import MemberFactory
from harness.server_binaries import EtcdBinaries
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.etcdctl_scenarios import SCENARIOS


class EtcdctlOutputComparator:
    """Run the same commands against etcd and the server under test."""

    def __init__(self, sides: list[EtcdctlRunner]) -> None:
        self.sides = sides
        self._pool = ThreadPoolExecutor(len(sides))

    def run_and_compare(self, step: EtcdctlCommand) -> None:
        expected, actual = self._pool.map(lambda side: side.run_command(step), self.sides)
        assert actual == expected, f"etcdctl {' '.join(step.args)}"


@pytest.fixture(scope="module")
def pair(
    module_members: MemberFactory,
    etcd35: EtcdBinaries,
    kvorum: Path,
    tmp_path_factory: pytest.TempPathFactory,
) -> EtcdctlOutputComparator:
    members = [
        module_members(binary, flags=["--bcrypt-cost=4"]) for binary in (etcd35.etcd, kvorum)
    ]
    for member in members:
        member.spawn()
    sides = []
    for member in members:
        member.wait_ready()
        side = EtcdctlRunner(etcd35.etcdctl, member, tmp_path_factory.mktemp("etcdctl"))
        side.mask_server_ids()
        sides.append(side)
    return EtcdctlOutputComparator(sides)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_etcdctl_output_matches_etcd(pair: EtcdctlOutputComparator, scenario: str) -> None:
    for step in SCENARIOS[scenario]:
        pair.run_and_compare(step)


def test_nospace_alarm_rejects_writes_until_disarmed(pair: EtcdctlOutputComparator) -> None:
    for side in pair.sides:
        with GrpcClient(side.member.endpoint) as client:
            alarm = {"action": pb.AlarmRequest.ACTIVATE, "alarm": pb.NOSPACE}
            member_id = client.call(PUT, key=b"full").header.member_id
            client.call(ALARM, memberID=member_id, **alarm)
    for args in (
        ("alarm", "list"),
        ("put", "full", "1"),
        ("get", "full"),
        ("del", "full"),
        ("lease", "grant", "100"),
        ("endpoint", "health"),
        ("alarm", "disarm"),
        ("alarm", "list"),
        ("put", "full", "1"),
    ):
        pair.run_and_compare(EtcdctlCommand(args))


def test_comparison_detects_different_values(pair: EtcdctlOutputComparator) -> None:
    """A single wrong byte in a value must fail the comparison."""
    for side, value in zip(pair.sides, (b"1", b"2"), strict=True):
        with GrpcClient(side.member.endpoint) as client:
            client.call(PUT, key=b"injected", value=value)
    for output_format in ("simple", "json", "fields", "protobuf"):
        with pytest.raises(AssertionError, match="etcdctl get injected"):
            pair.run_and_compare(EtcdctlCommand(("get", "injected", "-w", output_format)))
