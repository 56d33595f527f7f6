"""A first member that has lost its directory creates its cluster again. One other member is enough
to stop it, unless an operator has chosen its data."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from harness.forkserver import run_cli_tool
from harness.grpc_client import PUT, RANGE
from harness.member_process import MemberFactory, MemberProcess
from harness.operator_advice import replace_as_advised, wait_for_fatal_error
from harness.polling import wait_for
from harness.process_cluster import call_member, join_cluster
from tests.e2e.corruption.corruption_helpers import assert_same_data, start_populated_cluster

FORCE = "--force-new-cluster"
READY = "ready to serve client requests"
NO_HEALTH_CHECK = "--strict-reconfig-check=false"


def grow_and_lose_first(first: MemberProcess, members: MemberFactory) -> list[MemberProcess]:
    """Return the two other members. Only the first of them is running."""
    cluster = [first]
    for name in ("second", "third"):
        cluster.append(join_cluster(members(first.binary, name=name), cluster))
    for member in (cluster[2], first):
        member.kill()
    shutil.rmtree(first.data_dir)
    return cluster[1:]


def assert_serves_beside_witness(member: MemberProcess) -> None:
    wait_for(lambda: "but has other data" in member.log_text(), "the warning")
    call_member(member, PUT, key=b"key")
    member.stop()
    call_member(member.start(), PUT, key=b"key")


@pytest.mark.parametrize("witness_starts", ["before", "later"])
def test_one_witness_stops_it_until_it_is_replaced(
    members: MemberFactory, kvorum: Path, witness_starts: str
) -> None:
    [first] = start_populated_cluster([members(kvorum, name="first")], NO_HEALTH_CHECK)
    witness, third = grow_and_lose_first(first, members)
    if witness_starts == "before":
        first.spawn()
    else:  # as after a power cut
        witness.kill()
        first.start()
        witness.spawn()
    assert "lost or rolled back" in wait_for_fatal_error(first)
    assert witness.running
    witness.kill()
    first.clear_log()
    first.spawn()
    assert "start this member again, which then prints" in wait_for_fatal_error(first)
    witness.spawn()
    third.start()
    first.spawn()
    replace_as_advised(first, wait_for_fatal_error(first))
    assert READY not in first.log_text()
    assert_same_data([first.start(), witness, third])


@pytest.mark.parametrize("step", ["force", "delete the manifest"])
def test_operator_can_keep_its_data(members: MemberFactory, kvorum: Path, step: str) -> None:
    """It has never known the others, so its list of removed members does not show the force.
    Deleting the manifest is the advice for ``embed.join``, which has no such flag."""
    first = members(kvorum, name="first")
    first.flags.append(NO_HEALTH_CHECK)
    witness, _ = grow_and_lose_first(first.start(), members)
    witness.pause()
    call_member(first.start(), PUT, key=b"written since")
    witness.resume()
    assert FORCE in wait_for_fatal_error(first)
    first.clear_log()
    if step == "force":
        first.flags.append(FORCE)
        first.start().flags.remove(FORCE)
    else:
        (first.data_dir / "member/manifest").unlink()
        first.start()
    assert_serves_beside_witness(first)
    assert call_member(first, RANGE, key=b"written since").kvs


def test_member_restored_without_keys_keeps_serving(members: MemberFactory, kvorum: Path) -> None:
    """Its revision is that of a new cluster."""
    first = members(kvorum, name="first")
    first.flags.append(NO_HEALTH_CHECK)
    backup = str(first.start().directory / "backup.db")
    save = ["kvorumctl", f"--endpoints={first.endpoint}", "snapshot", "save", backup]
    assert run_cli_tool(save, {}).code == 0
    grow_and_lose_first(first, members)
    flags = [
        f"--data-dir={first.data_dir}",
        f"--name={first.name}",
        f"--initial-cluster={first.name}={first.peer_url}",
        f"--initial-advertise-peer-urls={first.peer_url}",
    ]
    assert run_cli_tool(["kvorumutl", "snapshot", "restore", backup, *flags], {}).code == 0
    assert_serves_beside_witness(first.start())
