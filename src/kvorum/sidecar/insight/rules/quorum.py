"""Whether enough members are running, and which ones are missing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.advice import explain, grow, inviter, machine, remedy
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.words import listed, members, number, sentence

LEARNING_SECONDS: Final = 600
"""Seconds after which a learner that has copied all data should have been promoted."""


def no_majority(scene: Scene) -> Iterator[pb.Finding]:
    """Report that the cluster has lost its majority, and which members to start."""
    if scene.has_majority or not scene.voters:
        return
    missing = [member for member in scene.voters if member.silence]
    needed = scene.majority - len(scene.present)
    names = [member.name for member in missing]
    who = listed(names, "or" if needed == 1 else "and")
    if 1 < needed < len(missing):
        who = f"{number(needed)} of {who}"
    # The member that was lost last is the most likely to start again.
    last = max(missing, key=lambda member: member.last_heard)
    yield pb.Finding(
        severity=pb.FAILING,
        fault="The cluster has lost its majority, so writes are refused.",
        figures=f"Start {who} again. Writes then resume within seconds.",
        since=lost_at(scene) or None,
        command=remedy(last, scene.members),
        on=machine(last),
        member=last.name,
        column="state",
    )
    if scene.present:
        left = scene.present[0].name
        lost = f"{listed(names)} {'is' if len(names) == 1 else 'are'}"
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"Only if {lost} permanently lost, rebuild the cluster from {left}.",
            figures=f"Start {left} once with --force-new-cluster, then add new members.",
        )


def lost_at(scene: Scene) -> int:
    """Return when the cluster lost its majority, or 0 if that is unknown."""
    heard = sorted(member.last_heard for member in scene.voters if member.silence)
    spared = len(scene.voters) - scene.majority
    return heard[spared] if len(heard) > spared else 0


def no_leader(scene: Scene) -> Iterator[pb.Finding]:
    """Report that a majority is running but has not elected a leader."""
    if scene.has_majority and not scene.has_leader:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The cluster has no leader.",
            figures=f"{sentence(members(len(scene.answering)))[:-1]}"
            f" {'is' if len(scene.answering) == 1 else 'are'} responding. Check that the members"
            " can reach each other at their peer addresses.",
            link="#/members",
        )


def silent(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that are not responding."""
    for member in scene.silent:
        costs = not member.learner and scene.has_majority and not scene.spare
        stops = " If another member fails, writes will stop." if costs else ""
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"{member.name} is not responding.",
            figures=f"{sentence(member.silence)}{stops}{explain(member, scene.members)}",
            since=member.last_heard or None,
            command=remedy(member, scene.members),
            on=machine(member),
            member=member.name,
            column="state",
        )


def even(scene: Scene) -> Iterator[pb.Finding]:
    """Report an even number of voting members. With one fewer, the cluster would survive just as
    many failures."""
    count = len(scene.voters)
    if count and count % 2 == 0:
        survived = (count - 1) // 2
        command, step = grow(scene.members)
        yield pb.Finding(
            # Two voting members are worse than one: if either of them fails, writes stop.
            severity=pb.LATER if survived else pb.WARNING,
            fault=f"The cluster has {number(count)} voting members.",
            figures=f"It survives {failures(survived)}. With {number(count + 1)}, it would survive"
            f" {number(survived + 1)}.{step}",
            command=command,
            on=inviter(scene.members),
        )


def failures(count: int) -> str:
    return f"{number(count)} failure{'' if count == 1 else 's'}"


def learner(scene: Scene) -> Iterator[pb.Finding]:
    """Report learners that have copied all data but have not been promoted."""
    for member in scene.answering:
        runs = (scene.now - member.started) / 1000 if member.HasField("started") else 0
        if member.learner and runs > LEARNING_SECONDS and not scene.lags(member):
            yield pb.Finding(
                severity=pb.LATER,
                fault=f"{member.name} is still a learner.",
                figures="It has copied all data, but cannot vote until it is promoted.",
                command=f"kvorumctl member promote {member.id:x}",
                member=member.name,
                column="state",
            )
