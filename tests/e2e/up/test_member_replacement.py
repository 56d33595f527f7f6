"""Tests for replacing a running or dead member."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from harness.member_process import MemberFactory
from harness.simulated_hosts import BASE_ENV, SimulatedHost, SimulatedHostFactory
from kvorum._cli.ctl.member_token_replace import choose_replacement
from kvorum._cli.framework.errors import CommandError
from kvorum._hosting.provisioning.member_replacement import record_pending_replacement
from kvorum.client import Client, Member

MachinePair = tuple[SimulatedHost, SimulatedHost]


@pytest.fixture
def two_members(machines: SimulatedHostFactory) -> MachinePair:
    first, second = machines("n1"), machines("n2")
    second.up("--join", first.up())
    return first, second


def list_member_names(machine: SimulatedHost) -> list[str]:
    with machine.make_client() as client:
        return sorted(member.name for member in client.cluster.members())


def test_running_member_is_replaced(
    two_members: MachinePair, machines: SimulatedHostFactory
) -> None:
    """`member replace` prints the command to run on the new machine."""
    first, second = two_members
    output = first.run_ctl("member", "replace", "n2")
    assert output.startswith("n2 stays in the cluster until its replacement can vote.")
    assert list_member_names(first) == ["n1", "n2"]
    command = output.splitlines()[1].split()
    assert command[:2] == ["kvorum", "up"]
    third = machines("n3")
    third.up(*command[2:])
    assert "Removed n2 from the cluster. It has been replaced." in third.output
    assert list_member_names(first) == ["n1", "n3"]
    second.wait_for_line("This member was removed from its cluster and has stopped.")
    assert "the cluster has no member n2." in first.run_ctl("member", "replace", "n2", code=1)


def test_dead_member_is_replaced(machines: SimulatedHostFactory) -> None:
    """Replacing a dead member requires only one command, which is run on the new machine."""
    first, second, third, fourth = map(machines, ("n1", "n2", "n3", "n4"))
    second.up("--join", first.up())
    token = third.up("--join", first.run_ctl("member", "token").strip())
    second.stop(signal.SIGKILL)
    assert "n2 is not running. If you added a member now" in fourth.expect_up_failure(
        "--join", token
    )
    fourth.up("--join", token, "--replace", "n2")
    assert "Removed n2 from the cluster. It was not running." in fourth.output
    assert list_member_names(first) == ["n1", "n3", "n4"]


def test_replace_works_in_manually_configured_cluster(members: MemberFactory, kvorum: Path) -> None:
    """A manually configured cluster has no join tokens, so `member replace` explains how to add a
    learner instead. Once the learner has been added, running the command again completes the
    replacement."""
    first, second = members(kvorum, name="m1"), members(kvorum, name="m2")
    first.start()

    def run_replace() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [kvorum.with_name("kvorumctl"), "member", "replace", "m1"],
            env=BASE_ENV | {"ETCDCTL_ENDPOINTS": first.endpoint, "KVORUM_DIR": "/missing"},
            capture_output=True,
            text=True,
            check=False,
        )

    assert "member add NAME --learner" in run_replace().stdout
    peer_url = f"http://127.0.0.1:{second.peer_port}"
    with Client(first.endpoint) as client:
        client.cluster.add_member(peer_url, learner=True)
    cluster = f"m1=http://127.0.0.1:{first.peer_port},m2={peer_url}"
    second.flags = [f"--initial-cluster={cluster}", "--initial-cluster-state=existing"]
    second.spawn()
    result = run_replace()
    assert "Removed m1 from the cluster. It has been replaced." in result.stdout, result.stderr
    assert first.wait_exit() == 0


def test_replace_resumes_after_replacement_has_joined(
    two_members: MachinePair, machines: SimulatedHostFactory
) -> None:
    """If `member replace` is interrupted after it has chosen the new member, running it again
    completes the replacement."""
    first, _ = two_members
    third = machines("n3")
    third.up("--join", first.run_ctl("member", "token").strip())
    with first.make_client() as client:
        ids = {member.name: member.id for member in client.cluster.members()}
        record_pending_replacement(client, ids["n2"], ids["n3"])
    output = first.run_ctl("member", "replace", "n2")
    assert output == "Removed n2 from the cluster. It has been replaced.\n"
    assert list_member_names(first) == ["n1", "n3"]


def make_member(member_id: int, *, learner: bool = False) -> Member:
    return Member(member_id, f"n{member_id}", [], [], learner)


@pytest.mark.parametrize(
    ("roles", "expected_id"), [(["kvorum-replace-1-4", "kvorum-replace-2-3", "root"], 4), ([], 0)]
)
def test_replace_selects_only_designated_learner(roles: list[str], expected_id: int) -> None:
    """Only the learner that was designated as the replacement is selected. Other learners could be
    read replicas, which must never be promoted."""
    members = [
        make_member(1),
        make_member(2),
        make_member(3, learner=True),
        make_member(4, learner=True),
    ]
    client = cast("Client", SimpleNamespace(auth=SimpleNamespace(roles=lambda: roles)))
    if expected_id:
        assert choose_replacement(client, members, members[0], []) == members[expected_id - 1]
    else:
        with pytest.raises(CommandError, match="because n3 and n4 are learners"):
            choose_replacement(client, members, members[0], [])
    assert choose_replacement(client, members, members[0], ["n3"]) == members[2]
    assert choose_replacement(client, members[:3], members[0], []) == members[2]
