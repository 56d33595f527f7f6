"""A member takes the place of another: of one that runs, and of one that is lost."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from kvorum.client import Client, Member
from kvorum.commands.tools.ctl.successors import choose_successor
from kvorum.commands.tools.errors import Failure
from kvorum.commands.up.replacing import intend
from tests.harness.machines import ENVIRONMENT, Machine, Machines
from tests.harness.member import MemberFactory

Pair = tuple[Machine, Machine]


@pytest.fixture
def pair(machines: Machines) -> Pair:
    first, second = machines("n1"), machines("n2")
    second.up("--join", first.up())
    return first, second


def names(machine: Machine) -> list[str]:
    with machine.client() as client:
        return sorted(member.name for member in client.cluster.members())


def test_of_one_that_runs(pair: Pair, machines: Machines) -> None:
    """`member replace` says what to type on the machine that takes the place."""
    first, second = pair
    said = first.ctl("member", "replace", "n2")
    assert said.startswith("n2 stays in the cluster until its successor can vote.")
    assert names(first) == ["n1", "n2"]
    command = said.splitlines()[1].split()
    assert command[:2] == ["kvorum", "up"]
    third = machines("n3")
    third.up(*command[2:])
    assert "Removed n2 from the cluster. It has been replaced." in third.said
    assert names(first) == ["n1", "n3"]
    second.line_with("This member was removed from its cluster and has stopped.")
    assert "the cluster has no member n2." in first.ctl("member", "replace", "n2", code=1)


def test_of_one_that_is_lost(machines: Machines) -> None:
    """With one command on a fourth machine."""
    first, second, third, fourth = map(machines, ("n1", "n2", "n3", "n4"))
    second.up("--join", first.up())
    token = third.up("--join", first.ctl("member", "token").strip())
    second.stop(signal.SIGKILL)
    assert "n2 is not running. If you added a member now" in fourth.fails("--join", token)
    fourth.up("--join", token, "--replace", "n2")
    assert "Removed n2 from the cluster. It was not running." in fourth.said
    assert names(first) == ["n1", "n3", "n4"]


def test_in_a_cluster_that_up_has_not_made(members: MemberFactory, kvorum: Path) -> None:
    """It has no tokens: what is to be typed instead is said, and the rest is done."""
    first, second = members(kvorum, name="m1"), members(kvorum, name="m2")
    first.start()

    def replace() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [kvorum.with_name("kvorumctl"), "member", "replace", "m1"],
            env=ENVIRONMENT | {"ETCDCTL_ENDPOINTS": first.endpoint, "KVORUM_DIR": "/missing"},
            capture_output=True,
            text=True,
            check=False,
        )

    assert "member add NAME --learner" in replace().stdout
    peer_url = f"http://127.0.0.1:{second.peer_port}"
    with Client(first.endpoint) as client:
        client.cluster.add_member(peer_url, learner=True)
    cluster = f"m1=http://127.0.0.1:{first.peer_port},m2={peer_url}"
    second.flags = [f"--initial-cluster={cluster}", "--initial-cluster-state=existing"]
    second.spawn()
    done = replace()
    assert "Removed m1 from the cluster. It has been replaced." in done.stdout, done.stderr
    assert first.wait_exit() == 0


def test_by_one_that_has_just_joined(pair: Pair, machines: Machines) -> None:
    """Broken off after the successor was chosen, and said again."""
    first, _ = pair
    third = machines("n3")
    third.up("--join", first.ctl("member", "token").strip())
    with first.client() as client:
        ids = {member.name: member.id for member in client.cluster.members()}
        intend(client, ids["n2"], ids["n3"])
    said = first.ctl("member", "replace", "n2")
    assert said == "Removed n2 from the cluster. It has been replaced.\n"
    assert names(first) == ["n1", "n3"]


def member(number: int, *, learner: bool = False) -> Member:
    return Member(number, f"n{number}", [], [], learner)


@pytest.mark.parametrize(
    ("roles", "successor"), [(["kvorum-replace-1-4", "kvorum-replace-2-3", "root"], 4), ([], 0)]
)
def test_of_several_learners_only_the_chosen_one(roles: list[str], successor: int) -> None:
    """Another one may be a read replica, which is never to vote."""
    members = [member(1), member(2), member(3, learner=True), member(4, learner=True)]
    client = cast("Client", SimpleNamespace(auth=SimpleNamespace(roles=lambda: roles)))
    if successor:
        assert choose_successor(client, members, members[0], []) == members[successor - 1]
    else:
        with pytest.raises(Failure, match="because n3 and n4 are learners"):
            choose_successor(client, members, members[0], [])
    assert choose_successor(client, members, members[0], ["n3"]) == members[2]
    assert choose_successor(client, members[:3], members[0], []) == members[2]
