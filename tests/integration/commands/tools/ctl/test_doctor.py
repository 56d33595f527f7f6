"""``doctor``, ``events`` and ``top``, on members of ours, on etcd, and where nobody answers."""

from __future__ import annotations

import json
import os
import signal
import socket
from pathlib import Path
from typing import Any

import pytest

from kvorum import Client
from kvorum.commands.up.home import ClusterAccess
from kvorum.testing import Cluster
from tests.harness.binaries import Binaries
from tests.harness.member import OURS, MemberFactory
from tests.harness.ports import free_port
from tests.harness.wait import wait_for

from .twins import QUICK_FLAGS, run_ours


def ctl(endpoints: list[str], *args: str) -> tuple[list[str], int]:
    """What a command prints, with usual spaces, and its exit code."""
    done = run_ours(["--endpoints", ",".join(endpoints), *args], b"", {})
    return done.out.decode().replace("\xa0", " ").splitlines(), done.code


def failing(endpoints: list[str]) -> list[str] | None:
    lines, code = ctl(endpoints, "doctor")
    return lines if code == 2 else None


def diagnosed(endpoints: list[str]) -> tuple[dict[str, Any], int]:
    done = run_ours(["--endpoints", ",".join(endpoints), "doctor", "-w", "json"], b"", {})
    return json.loads(done.out), done.code


def test_a_cluster_that_is_well_and_one_that_is_not(kvorum_cluster: Cluster) -> None:
    Client(kvorum_cluster.endpoints[0]).put("a", "b")
    lines, code = ctl(kvorum_cluster.endpoints, "doctor")
    assert code == 0
    assert lines[0].startswith("ok       Writes work")
    assert lines[1] == "ok       Survives one failure: 3 of 3 members up to date"
    assert lines[-1].startswith("ok       No problems found: ")

    killed, other, _ = kvorum_cluster.members
    killed.kill()
    kvorum_cluster.leader()
    found, code = diagnosed(kvorum_cluster.endpoints)
    assert code == 1
    [silent] = [one for one in found["findings"] if one["rule"] == "silent"]
    assert (silent["severity"], silent["member"]) == ("WARNING", killed.name)

    other.kill()
    # What was found is used again for a second.
    lines = wait_for(lambda: failing(kvorum_cluster.endpoints), "fault")
    assert lines[0] == "FAILING  Writes are refused: 1 of 3 members up, 2 needed"


@pytest.mark.slow
def test_the_other_members_are_asked_if_the_local_one_is_frozen(
    kvorum_cluster: Cluster, tmp_path: Path
) -> None:
    leader = kvorum_cluster.leader()
    frozen, other = (member for member in kvorum_cluster.members if member is not leader)
    access = ClusterAccess(frozen.url, "", "", members=f"{leader.url},{other.url}")
    (tmp_path / "kvorumctl.env").write_text(access.text())
    frozen.pause()
    done = run_ours(["doctor"], b"", {"KVORUM_DIR": str(tmp_path)})
    assert done.out.startswith(b"ok       Writes work")
    assert f"WARNING  {frozen.name} is not responding".encode() in done.out


@pytest.mark.slow
def test_a_sidecar_that_hangs_is_not_an_outage(members: MemberFactory) -> None:
    member = members(OURS).start()
    assert ctl([member.endpoint], "events", "--command-timeout=60s")[1] == 0
    pid = member.process.pid
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        os.kill(int(child), signal.SIGSTOP)
    lines, code = ctl([member.endpoint], "doctor", "--command-timeout=2s")
    assert lines[0].startswith("ok       Writes work")
    assert any("Some checks were skipped" in line for line in lines)
    assert code == 1


@pytest.mark.slow
def test_a_user_without_a_majority(kvorum_cluster: Cluster) -> None:
    """Nobody can log in then, and this is when it matters."""
    at = kvorum_cluster.endpoints
    for line in ("user add root:secret", "user grant-role root root", "auth enable"):
        assert ctl(at, *line.split())[1] == 0, line
    user = ("--user", "root:secret")
    assert ctl(at, *user, "doctor")[1] == 0
    assert ctl(at, "doctor")[1] == 3
    left, *others = kvorum_cluster.members
    for member in others:
        member.kill()
    lines, code = ctl([left.endpoint], *user, "doctor")
    assert code == 2
    assert lines[0].startswith("FAILING  Writes are refused: 1 of 3 members up")
    assert ctl([left.endpoint], *user, "events")[1] == 0
    assert ctl([left.endpoint], "--user", "root:wrong", "doctor")[1] == 3


@pytest.mark.slow
def test_what_has_changed(kvorum_cluster: Cluster) -> None:
    lines, code = ctl(kvorum_cluster.endpoints, "events", "--since", "10m")
    assert code == 0
    told = [line.split("  ")[-1] for line in lines]
    assert {f"{member.name} started" for member in kvorum_cluster.members} <= set(told)
    assert ctl(kvorum_cluster.endpoints, "events", "--since", "0s") == ([], 0)


@pytest.mark.slow
def test_top_shows_how_far_members_and_clocks_are_apart(kvorum_cluster: Cluster) -> None:
    lines, _ = ctl(kvorum_cluster.endpoints, "top", "--once", "--interval", "100ms")
    head = next(line for line in lines if line.startswith("MEMBER"))
    assert head.endswith("BEHIND    CLOCK")
    rows = [line for line in lines if line.startswith("m")]
    assert all(row.endswith(" s") for row in rows)


def test_nobody_answers() -> None:
    lines, code = ctl([f"127.0.0.1:{free_port()}"], "doctor")
    assert code == 2
    assert lines[0] == "FAILING  No member is responding: one member was asked"
    assert any(line.endswith("is not responding. Connection refused.") for line in lines)


def test_a_server_that_says_nothing() -> None:
    with socket.create_server(("127.0.0.1", 0)) as mute:
        endpoint = f"127.0.0.1:{mute.getsockname()[1]}"
        lines, _ = ctl([endpoint], "doctor", "--dial-timeout=100ms")
    assert any(line.endswith("It accepts connections but does not respond.") for line in lines)


@pytest.fixture
def foreign(new_reference: Binaries, members: MemberFactory) -> list[str]:
    """A member of etcd with a small quota."""
    flags = [*QUICK_FLAGS, "--quota-backend-bytes=2000000"]
    return [members(new_reference.etcd, flags=flags).start().endpoint]


def test_etcd_is_diagnosed_from_outside(foreign: list[str]) -> None:
    lines, code = ctl(foreign, "doctor")
    assert (lines[0], code) == ("ok       Writes work", 0)
    for _ in range(4):
        run_ours(["--endpoints", *foreign, "put", "a"], b"x" * 1_000_000, {})
    lines, code = ctl(foreign, "doctor")
    assert code == 2
    # The value that raises the alarm is not stored, so the database may be only half full.
    reasons = ("the database is full", "the NOSPACE alarm is still active")
    assert lines[0] in [f"FAILING  Writes are refused: {reason}" for reason in reasons]
    assert any(line.startswith("         do: kvorumctl ") for line in lines), lines
    lines, _ = ctl(foreign, "top", "--once", "--interval", "100ms")
    assert any(line.startswith("ALARM NOSPACE on ") for line in lines)
    refused = run_ours(["--endpoints", *foreign, "events"], b"", {})
    assert refused.error.startswith("Error: etcd members do not record events")
