"""Run ``doctor``, ``events`` and ``top`` against Kvorum, etcd and unreachable servers."""

from __future__ import annotations

import json
import os
import signal
import socket
import time
from pathlib import Path
from typing import Any

import pytest

from harness.free_ports import free_port
from harness.member_process import KVORUM_BINARY, MemberFactory
from harness.polling import wait_for
from harness.server_binaries import EtcdBinaries
from kvorum import Client
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._operations.sidecar.insight.cached_result import CACHE_TTL_SECONDS
from kvorum.testing import Cluster
from tests.integration.cli.ctl.etcdctl_comparison import FAST_SERVER_FLAGS, run_kvorumctl

pytestmark = pytest.mark.realtime


def run_ctl(endpoints: list[str], *args: str) -> tuple[list[str], int]:
    """Return a command's output lines and exit code. Non-breaking spaces are replaced with ordinary
    ones."""
    result = run_kvorumctl(["--endpoints", ",".join(endpoints), *args], b"", {})
    return result.out.decode().replace("\xa0", " ").splitlines(), result.code


def get_doctor_output_if_failing(endpoints: list[str]) -> list[str] | None:
    lines, code = run_ctl(endpoints, "doctor")
    return lines if code == 2 else None


def run_doctor_json(endpoints: list[str]) -> tuple[dict[str, Any], int]:
    result = run_kvorumctl(["--endpoints", ",".join(endpoints), "doctor", "-w", "json"], b"", {})
    return json.loads(result.out), result.code


def test_doctor_reports_healthy_degraded_and_failing_cluster(kvorum_cluster: Cluster) -> None:
    Client(kvorum_cluster.endpoints[0]).put("a", "b")
    lines, code = run_ctl(kvorum_cluster.endpoints, "doctor")
    assert code == 0, lines
    assert lines[0].startswith("ok       Writes work")
    assert lines[1] == "ok       Survives one failure: 3 of 3 members up to date"
    assert lines[-1].startswith("ok       No problems found: ")

    killed, other, _ = kvorum_cluster.members
    killed.kill()
    kvorum_cluster.leader()
    report, code = run_doctor_json(kvorum_cluster.endpoints)
    assert code == 1
    [silent] = [finding for finding in report["findings"] if finding["rule"] == "silent"]
    assert (silent["severity"], silent["member"]) == ("WARNING", killed.name)

    other.kill()
    # Polling is necessary, because the member caches its diagnosis for one second.
    lines = wait_for(
        lambda: get_doctor_output_if_failing(kvorum_cluster.endpoints), "doctor to report a failure"
    )
    assert lines[0] == "FAILING  Writes are refused: 1 of 3 members up, 2 needed"


@pytest.mark.slow
def test_doctor_queries_other_members_if_local_member_is_frozen(
    kvorum_cluster: Cluster, tmp_path: Path
) -> None:
    leader = kvorum_cluster.leader()
    frozen, other = (member for member in kvorum_cluster.members if member is not leader)
    access = AdminConnectionSettings(frozen.url, "", "", members=f"{leader.url},{other.url}")
    (tmp_path / "kvorumctl.env").write_text(access.format_env_file())
    frozen.pause()
    result = run_kvorumctl(["doctor"], b"", {"KVORUM_DIR": str(tmp_path)})
    assert result.out.startswith(b"ok       Writes work")
    assert f"WARNING  {frozen.name} is not responding".encode() in result.out


@pytest.mark.slow
def test_hung_sidecar_is_not_reported_as_outage(members: MemberFactory) -> None:
    member = members(KVORUM_BINARY).start()
    assert run_ctl([member.endpoint], "events", "--command-timeout=60s")[1] == 0
    pid = member.process.pid
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        os.kill(int(child), signal.SIGSTOP)
    lines, code = run_ctl([member.endpoint], "doctor", "--command-timeout=2s")
    assert lines[0].startswith("ok       Writes work")
    assert any("Some checks were skipped" in line for line in lines)
    assert code == 1


@pytest.mark.slow
def test_doctor_authenticates_without_quorum(kvorum_cluster: Cluster) -> None:
    """``doctor`` must be able to log in after quorum is lost. Normal logins fail in that situation,
    but it is when ``doctor`` is needed most."""
    endpoints = kvorum_cluster.endpoints
    for line in ("user add root:secret", "user grant-role root root", "auth enable"):
        assert run_ctl(endpoints, *line.split())[1] == 0, line
    user = ("--user", "root:secret")
    lines, code = run_ctl(endpoints, *user, "doctor")
    assert code in (0, 1), lines  # a busy machine can cause a warning
    assert any("Writes work" in line for line in lines), lines
    assert run_ctl(endpoints, "doctor")[1] == 3
    survivor, *others = kvorum_cluster.members
    for member in others:
        member.kill()
    time.sleep(CACHE_TTL_SECONDS)  # until then, the member repeats its last diagnosis
    lines, code = run_ctl([survivor.endpoint], *user, "doctor")
    assert code == 2
    assert lines[0].startswith("FAILING  Writes are refused: 1 of 3 members up")
    assert run_ctl([survivor.endpoint], *user, "events")[1] == 0
    assert run_ctl([survivor.endpoint], "--user", "root:wrong", "doctor")[1] == 3


@pytest.mark.slow
def test_events_lists_recent_member_starts(kvorum_cluster: Cluster) -> None:
    lines, code = run_ctl(kvorum_cluster.endpoints, "events", "--since", "10m")
    assert code == 0
    events = [line.split("  ")[-1] for line in lines]
    assert {f"{member.name} started" for member in kvorum_cluster.members} <= set(events)
    assert run_ctl(kvorum_cluster.endpoints, "events", "--since", "0s") == ([], 0)


@pytest.mark.slow
def test_top_shows_replication_lag_and_clock_skew(kvorum_cluster: Cluster) -> None:
    lines, _ = run_ctl(kvorum_cluster.endpoints, "top", "--once", "--interval", "100ms")
    header = next(line for line in lines if line.startswith("MEMBER"))
    assert header.endswith("BEHIND    CLOCK")
    rows = [line for line in lines if line.startswith("m")]
    assert all(row.endswith(" s") for row in rows)


def test_doctor_reports_refused_connection() -> None:
    lines, code = run_ctl([f"127.0.0.1:{free_port()}"], "doctor")
    assert code == 2
    assert lines[0] == "FAILING  No endpoint is responding: one was asked"
    assert any(line.endswith("is not responding. Connection refused.") for line in lines)


def test_doctor_reports_unresponsive_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
        lines, _ = run_ctl([endpoint], "doctor", "--dial-timeout=100ms")
    assert any(line.endswith("It accepts connections but does not respond.") for line in lines)


@pytest.fixture
def etcd_endpoints(etcd37: EtcdBinaries, members: MemberFactory) -> list[str]:
    """The endpoints of a single-member etcd cluster with a small quota."""
    flags = [*FAST_SERVER_FLAGS, "--quota-backend-bytes=2000000"]
    return [members(etcd37.etcd, flags=flags).start().endpoint]


def test_doctor_diagnoses_etcd_member(etcd_endpoints: list[str]) -> None:
    lines, code = run_ctl(etcd_endpoints, "doctor")
    assert (lines[0], code) == ("ok       Writes work", 0)
    for _ in range(4):
        run_kvorumctl(["--endpoints", *etcd_endpoints, "put", "a"], b"x" * 1_000_000, {})
    lines, code = run_ctl(etcd_endpoints, "doctor")
    assert code == 2
    # Accept either reason. The write that triggers the alarm is rejected, so the database might be
    # only half full.
    reasons = ("the database is full", "the NOSPACE alarm is still active")
    assert lines[0] in [f"FAILING  Writes are refused: {reason}" for reason in reasons]
    assert any(line.startswith("         do: kvorumctl ") for line in lines), lines
    lines, _ = run_ctl(etcd_endpoints, "top", "--once", "--interval", "100ms")
    assert any(line.startswith("ALARM NOSPACE on ") for line in lines)
    refused = run_kvorumctl(["--endpoints", *etcd_endpoints, "events"], b"", {})
    assert refused.error.startswith("Error: etcd members do not record events")
