"""Replay the data-driven tests of etcd's Raft library. The output must match line for line."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from shutil import which

import pytest

from harness.etcd37_build import SOURCE_DIR
from harness.prerequisites import require_prerequisite
from kvorum._common.types import Index, MemberID
from kvorum._member.raft import confchange
from kvorum._member.raft.errors import ConfChangeError
from kvorum._member.raft.quorum import (
    compute_joint_quorum_index,
    compute_majority_index,
    tally_joint_vote,
    tally_majority_vote,
)
from kvorum._member.raft.tracker import ProgressTracker
from kvorum._member.raft.types import NO_LIMIT
from tests.unit.member.raft.rafttest import naive_quorum, trace_format
from tests.unit.member.raft.rafttest.datadriven import TraceCase, replay_trace
from tests.unit.member.raft.rafttest.trace_interpreter import TraceInterpreter, parse_conf_changes


@pytest.fixture(scope="module")
def raft_source(pytestconfig: pytest.Config) -> Path:
    """The source directory of etcd-io/raft. This is the checkout given by ``--raft-traces``, and
    defaults to the Go module that etcd 3.7 depends on."""
    if checkout := pytestconfig.getoption("raft_traces"):
        return Path(checkout)
    require_prerequisite(which("go") is not None, "the Raft traces need Go, or --raft-traces")
    command = ["go", "mod", "download", "-json", "go.etcd.io/raft/v3"]
    return Path(json.loads(subprocess.check_output(command, cwd=SOURCE_DIR))["Dir"])


def find_traces(directory: Path) -> list[Path]:
    files = sorted(directory.rglob("*.txt"))
    assert files, f"no traces in {directory}"
    return files


def test_interaction_traces_match(raft_source: Path) -> None:
    for trace in find_traces(raft_source / "testdata"):
        replay_trace(trace, TraceInterpreter().run_command)


class ConfChangeTraceInterpreter:
    """Apply a trace's configuration changes. Each command advances the last log index by one."""

    def __init__(self) -> None:
        self.tracker = ProgressTracker(10)
        self.last_index = 0

    def handle(self, case: TraceCase) -> str:
        try:
            self.tracker.set_config(*self._apply_change(case))
        except (ConfChangeError, ValueError) as error:
            return f"{error}\n"
        finally:
            self.last_index += 1
        return f"{self.tracker.config}\n{trace_format.format_progress(self.tracker.progress)}"

    def _apply_change(self, case: TraceCase) -> confchange.ChangedConfig:
        changes = parse_conf_changes(case.input)
        last = Index(self.last_index)
        if case.command == "simple":
            return confchange.apply_simple_change(self.tracker, last, changes)
        if case.command == "enter-joint":
            auto = case.get_options().get("autoleave") == ["true"]
            return confchange.enter_joint(self.tracker, last, changes, auto_leave=auto)
        if case.command == "leave-joint" and not changes:
            return confchange.leave_joint(self.tracker)
        is_known_command = case.command == "leave-joint"
        raise ValueError("this command takes no input" if is_known_command else "unknown command")


def test_conf_change_traces_match(raft_source: Path) -> None:
    for trace in find_traces(raft_source / "confchange"):
        replay_trace(trace, ConfChangeTraceInterpreter().handle)


Acks = dict[MemberID, int]
Voters = frozenset[MemberID]


def handle_quorum(case: TraceCase) -> str:
    """Run a ``committed`` or ``vote`` command on a majority (cfg) or joint (cfgj) configuration."""
    options = case.get_options()
    voters = _parse_member_ids(options.get("cfg", []))
    joint = "cfgj" in options
    other = _parse_member_ids(options.get("cfgj", []))
    inputs = options.get("votes" if case.command == "vote" else "idx", [])
    order = list(dict.fromkeys([*voters, *other]))
    if len(order) != len(inputs):
        numbers = " ".join(_to_go_number(word) for word in inputs)
        formatted = _format_voters(frozenset(order))
        return f"error: mismatched input (explicit or _) for voters {formatted}: [{numbers}]"
    values = {member: word for member, word in zip(order, inputs, strict=True) if word != "_"}
    incoming, outgoing = frozenset(voters), frozenset(other)
    if case.command == "vote":
        votes = {member: word == "y" for member, word in values.items()}
        return _handle_vote(incoming, outgoing, votes, joint)
    acks = {member: int(word) for member, word in values.items()}
    return _handle_committed(incoming, outgoing, acks, joint)


def _parse_member_ids(words: list[str]) -> list[MemberID]:
    return [MemberID(int(word)) for word in words if word != "zero"]


def _to_go_number(word: str) -> str:
    return {"_": "0", "n": "1", "y": "2"}.get(word, word)


def _format_voters(voters: Voters) -> str:
    return "map[" + " ".join(f"{voter}:{{}}" for voter in sorted(voters)) + "]"


def _handle_vote(
    incoming: Voters, outgoing: Voters, votes: dict[MemberID, bool], joint: bool
) -> str:
    if not joint:
        return f"{tally_majority_vote(incoming, votes).value}\n"
    result = tally_joint_vote(incoming, outgoing, votes)
    assert tally_joint_vote(outgoing, incoming, votes) is result
    return f"{result.value}\n"


def _handle_committed(incoming: Voters, outgoing: Voters, acks: Acks, joint: bool) -> str:
    chart = _render_chart(incoming | outgoing, acks)
    if joint:
        index = compute_joint_quorum_index(incoming, outgoing, acks)
        assert compute_joint_quorum_index(outgoing, incoming, acks) == index
    else:
        index = compute_majority_index(incoming, acks)
        _check_majority(incoming, acks, index)
    return f"{chart}{'∞' if index == NO_LIMIT else index}\n"


def _check_majority(voters: Voters, acks: Acks, index: int) -> None:
    """Check that a naive implementation computes the same commit index, and that equivalent joint
    configurations do too."""
    assert naive_quorum.compute_committed_index(voters, acks) == index
    assert compute_joint_quorum_index(voters, frozenset(), acks) == index
    assert compute_joint_quorum_index(voters, voters, acks) == index
    for voter in voters:
        acked = acks.get(voter, 0)
        if 0 < acked < index:
            # Lowering an index that is already below the commit index must not change the result.
            for lower in (acked - 1, 0):
                assert compute_majority_index(voters, {**acks, voter: lower}) == index


def _render_chart(voters: Voters, acks: Acks) -> str:
    """Draw a bar chart with one bar per voter. The length of a bar is the number of voters that
    have a lower index."""
    if not voters:
        return "<empty majority quorum>"
    width = len(voters)
    lines = [" " * width + "    idx\n"]
    for voter in sorted(voters):
        index = acks.get(voter, 0)
        ahead_of = sum(acks.get(other, 0) < index for other in voters)
        bar = ("x" * ahead_of + ">").ljust(width + 1) if voter in acks else "?" + " " * width
        lines.append(f"{bar} {index:5d}    (id={voter:x})\n")
    return "".join(lines)


def test_quorum_traces_match(raft_source: Path) -> None:
    for trace in find_traces(raft_source / "quorum"):
        replay_trace(trace, handle_quorum)
