"""Whether enough members are running, and which ones are missing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.advice import (
    NEVER_STARTED,
    explain,
    grow,
    inviter,
    machine,
    remedy,
    resuming,
)
from kvorum.sidecar.insight.rules.scene import Scene, Writability
from kvorum.sidecar.insight.rules.words import is_or_are, listed, members, number, sentence

LEARNING_SECONDS: Final = 600
"""Seconds after which a learner that has copied all data should have been promoted."""


def no_majority(scene: Scene) -> Iterator[pb.Finding]:
    """Report that the cluster has lost its majority, and which members to start."""
    # A member that is still the leader has had a majority within the last election timeout.
    is_sure = scene.writes is Writability.REFUSED
    if scene.has_majority or not scene.voters or (scene.leader and not is_sure):
        return
    missing = [member for member in scene.voters if member.silence]
    needed = scene.majority - len(scene.present)
    names = [member.name for member in missing]
    who = listed(names, "or" if needed == 1 else "and")
    if 1 < needed < len(missing):
        who = f"{number(needed)} of {who}"
    # The member that was lost last is the most likely to start again.
    last = max(missing, key=lambda member: member.last_heard)
    fault = "The cluster has lost its majority, so writes are refused."
    figures = f"Start {who} again. Writes then resume within seconds."
    if not is_sure and scene.present:
        here = listed(member.name for member in scene.present)
        fault = f"{here} cannot reach {listed(names)}."
        figures = (
            f"Either they are down, or {here} {is_or_are(len(scene.present))} cut off while the"
            f" cluster works. To find out, run kvorumctl doctor on {listed(names, 'or')}."
        )
    elif not is_sure:
        fault = "No member can be reached from this machine."
        figures = "Either the members are down, or this machine is cut off from them."
    command = remedy(last, scene.members)
    if not is_sure:  # otherwise, `silent` explains the command
        figures += resuming(command)
    yield pb.Finding(
        severity=pb.FAILING,
        fault=fault,
        figures=figures,
        since=lost_at(scene) or None,
        command=command,
        on=machine(last),
        member=last.name,
        column="state",
    )
    survivors = [member for member in scene.witnesses if not member.learner]
    if survivors:
        yield _rebuild(survivors, names)


def _rebuild(survivors: list[pb.MemberReport], lost: list[str]) -> pb.Finding:
    """Describe the last resort. It has no command, because it must not be pasted unread."""
    # As in an election, the log with the later last entry has everything that the other one has
    # committed (Raft paper, section 5.4.1).
    best = max(survivors, key=lambda member: (member.log_term, member.log_index))
    why = ", which has the most recent log" if len(survivors) > 1 else ""
    those = "that machine is" if len(lost) == 1 else "those machines are"
    return pb.Finding(
        severity=pb.WARNING,
        fault=f"Only if {listed(lost)} {is_or_are(len(lost))} permanently lost, rebuild the cluster"
        f" from {best.name}{why}.",
        figures=f"First confirm that {those} switched off and will stay off, or you will have two"
        f" clusters with different data. Then stop all members, start {best.name} once with"
        " --force-new-cluster, and add new members. The latest writes may be lost.",
    )


def lost_at(scene: Scene) -> int:
    """Return when the cluster lost its majority, or 0 if that is unknown."""
    heard = sorted(member.last_heard for member in scene.voters if member.silence)
    spared = len(scene.voters) - scene.majority
    return heard[spared] if len(heard) > spared else 0


def no_leader(scene: Scene) -> Iterator[pb.Finding]:
    """Report that a majority is running but has not elected a leader."""
    if scene.has_majority and scene.writes is not Writability.WORK and _has_no_leader(scene):
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The cluster has no leader.",
            figures=f"{sentence(members(len(scene.answering)))[:-1]}"
            f" {'is' if len(scene.answering) == 1 else 'are'} responding. Check that the members"
            " can reach each other at their peer addresses.",
            link="#/members",
        )


def _has_no_leader(scene: Scene) -> bool:
    """Whether all members that could have a leader say that they have none."""
    return scene.writes is Writability.REFUSED or len(scene.leaderless) == len(scene.present)


def silent(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that are not responding. One member's word is not enough to blame another,
    unless nobody else is left to ask."""
    for member in scene.silent:
        if _is_in_doubt(scene, member):
            continue
        costs = not member.learner and scene.has_majority and not scene.spare
        stops = " If another member fails, writes will stop." if costs else ""
        fault, doubt = f"{member.name} is not responding.", ""
        # If nobody responds, the endpoints may not even belong to members.
        advice = explain(member, scene.members) if scene.answering else ""
        tried = [
            one.name
            for one in scene.witnesses
            if any(link.member == member.id and link.error for link in one.links)
        ]
        if len(tried) == 1 < len(scene.answering) and "refused" not in member.silence:
            fault = f"{member.name} is not responding to {tried[0]}."
            doubt = " No other member could confirm this, so the network may be at fault."
        why = sentence(member.silence)
        # Until it starts, the cluster knows a member that rejoins only by its new ID.
        if member.silence == NEVER_STARTED and member.launch.member:
            fault, doubt = f"{member.launch.member} has not rejoined the cluster yet.", ""
            why = "It was removed and added again, but has not been started since."
        yield pb.Finding(
            severity=pb.WARNING,
            fault=fault,
            figures=f"{why}{doubt}{stops}{advice}",
            since=member.last_heard or None,
            command=remedy(member, scene.members),
            on=machine(member),
            member=member.name,
            column="state",
        )


def _is_in_doubt(scene: Scene, member: pb.MemberReport) -> bool:
    """Whether a silent member may be working with a majority from which the witnesses are cut off.
    `no_majority` reports that."""
    is_minority = scene.present and not scene.has_majority and scene.leader is None
    return (
        bool(is_minority)
        and scene.writes is Writability.UNKNOWN
        and "refused" not in member.silence
    )


def stray_alarm(scene: Scene) -> Iterator[pb.Finding]:
    """Report alarms that have outlived their members. `room.corrupt` covers CORRUPT."""
    for alarm in scene.stray_alarms:
        # Disarming clears all alarms, including those that are still justified.
        if alarm.name != "CORRUPT" and not any(member.alarms for member in scene.members):
            yield pb.Finding(
                severity=pb.FAILING,
                fault=f"Writes are refused because of a leftover {alarm.name} alarm.",
                figures=f"It belongs to member {alarm.member:x}, which was removed.",
                command="kvorumctl alarm disarm",
            )
            return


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
