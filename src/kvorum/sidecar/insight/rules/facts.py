"""The answers to the questions that everybody asks first."""

from __future__ import annotations

from math import inf
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules import backups, integrity
from kvorum.sidecar.insight.rules.certificates import SOON, endings
from kvorum.sidecar.insight.rules.limits import SLOW_SYNC
from kvorum.sidecar.insight.rules.odd import SLOW_CALL
from kvorum.sidecar.insight.rules.quorum import failures
from kvorum.sidecar.insight.rules.room import (
    ALMOST_FULL,
    DAY,
    NEARLY_FULL,
    WEEK,
    fill,
    first_full_disk,
    has_room,
)
from kvorum.sidecar.insight.rules.scene import Scene, Writability
from kvorum.sidecar.insight.rules.words import (
    age,
    is_or_are,
    listed,
    members,
    percent,
    seconds,
    size,
)

HANGING: Final = 5.0
"""Seconds. If typical log syncs take this long, clients give up before their writes are done."""


def facts(scene: Scene) -> list[pb.Fact]:
    """Answer all questions that apply to this cluster, in the order of `pb.Fact.Question`."""
    looks = (writes, survives, space, backups.fact, certificates, integrity.fact)
    found = []
    for question, look in zip(pb.Fact.Question.values(), looks, strict=True):
        fact = look(scene)
        if fact is not None:
            fact.question = question
            found.append(fact)
    return found


def writes(scene: Scene) -> pb.Fact:
    """Can I write?"""
    if not scene.answering:
        asked = f"{members(len(scene.members))} {_was(len(scene.members))} asked"
        # Unless the members are known to be down, the fault may lie with the machine that asks.
        severity = pb.FAILING if scene.writes is Writability.REFUSED else pb.UNKNOWN
        return pb.Fact(severity=severity, answer="No member is responding", detail=asked)
    refused = _refused(scene)
    if refused:
        return pb.Fact(severity=pb.FAILING, answer="Writes are refused", detail=refused)
    if scene.writes is Writability.UNKNOWN:
        return _in_doubt(scene)
    syncs = [member.sync_p99 for member in scene.present]
    # A write waits only for the fastest majority. Disks without known syncs count as fast.
    needed = sorted(syncs)[: scene.majority][-1] if syncs else 0.0
    stuck = [member.name for member in scene.present if member.sync_p50 >= HANGING]
    if stuck and len(scene.present) - len(stuck) < scene.majority:
        hangs = f"the log cannot be written on {listed(stuck)}"
        return pb.Fact(severity=pb.FAILING, answer="Writes time out", detail=hangs)
    if needed >= SLOW_SYNC:
        slow = f"log sync p99 {seconds(needed)}"
        return pb.Fact(severity=pb.WARNING, answer="Writes are slow", detail=slow)
    fact = pb.Fact(answer="Writes work")
    slowest = max(scene.answering, key=lambda member: member.call_p99)
    if scene.detached:
        fact.detail = f"but not through {listed((one.name for one in scene.detached), 'or')}"
        fact.detail_severity = pb.WARNING
    elif slowest.call_p99 >= SLOW_CALL:
        fact.detail = f"request p99 {seconds(slowest.call_p99)} on {slowest.name}"
        fact.detail_severity = pb.WARNING
    elif slowest.HasField("call_p99"):
        fact.detail = f"request p99 {seconds(slowest.call_p99)}"
    elif any(syncs):
        fact.detail = f"log sync p99 {seconds(max(syncs))}"
    return fact


def _refused(scene: Scene) -> str:
    """Return why writes are refused, or an empty string if nothing shows that they are."""
    if scene.writes is Writability.REFUSED:
        if scene.has_majority:
            return "the cluster has no leader"
        return f"{len(scene.present)} of {len(scene.voters)} members up, {scene.majority} needed"
    # The majority may have disarmed an alarm that a member that is cut off still knows.
    if scene.writes is Writability.UNKNOWN:
        return ""
    if corrupt := scene.alarmed("CORRUPT"):
        return f"{corrupt[0].name}'s data differs from the other members' data"
    if scene.alarmed("NOSPACE") and has_room(scene):
        return "the NOSPACE alarm is still active"
    # Without an alarm, the next write that such a member receives raises one.
    if scene.alarmed("NOSPACE") or any(fill(member) >= 1 for member in scene.answering):
        return "the database is full"
    stray = scene.stray_alarms
    if any(not alarm.member for alarm in stray):
        return "the members' data differs"
    return f"a removed member has left a {stray[0].name} alarm" if stray else ""


def _in_doubt(scene: Scene) -> pb.Fact:
    """Say what is known if nothing shows whether writes work."""
    if scene.leader is not None:
        why = f"the leader, {scene.leader.name}, is waiting for a majority to respond"
        return pb.Fact(severity=pb.UNKNOWN, answer="Writes may be delayed", detail=why)
    alone = [member.name for member in scene.witnesses or scene.answering]
    why = f"{listed(alone)} {is_or_are(len(alone))} not in contact with a leader"
    return pb.Fact(severity=pb.UNKNOWN, answer="Cannot tell whether writes work", detail=why)


def survives(scene: Scene) -> pb.Fact:
    """How many more members can fail before writes stop?"""
    if not scene.answering or scene.writes is Writability.UNKNOWN:
        return pb.Fact(severity=pb.UNKNOWN, answer="Fault tolerance unknown")
    voters, spare = scene.voters, scene.spare
    late = [member for member in scene.present if scene.lags(member)]
    missing = [member for member in voters if member.silence]
    if spare:
        detail = f"{len(scene.current)} of {len(voters)} members up to date"
        return pb.Fact(answer=f"Survives {failures(spare)}", detail=detail)
    if missing:
        names = listed(member.name for member in missing)
        detail = f"{names} {is_or_are(len(missing))} not responding"
    elif scene.detached:
        detail = f"{scene.detached[0].name} is not in contact with the leader"
    elif scene.diverged:
        detail = f"{scene.diverged[0].name}'s data differs"
    elif blocked := [member for member in scene.present if member.integrity.blocked]:
        detail = f"{blocked[0].name} is waiting for a damaged record"
    elif late:
        detail = f"{late[0].name} is {late[0].behind:,} entries behind"
    else:
        detail = "only one member" if len(voters) == 1 else "all voting members are needed"
    # A cluster of one member is a choice, not a problem.
    severity = pb.WARNING if len(voters) > 1 else pb.SOUND
    return pb.Fact(
        severity=severity if scene.has_majority else pb.FAILING,
        answer="Cannot survive a failure" if scene.has_majority else "Majority lost",
        detail=detail,
    )


def _was(count: int) -> str:
    return "was" if count == 1 else "were"


def space(scene: Scene) -> pb.Fact:
    """When will the database be full?"""
    if not any(member.db_size for member in scene.answering):
        return pb.Fact(severity=pb.UNKNOWN, answer="Database size unknown")
    worst = max(scene.answering, key=lambda member: (fill(member), member.db_size))
    left, tight = first_full_disk(scene) or (inf, None)
    full_in = scene.space.full_in if scene.space and scene.space.HasField("full_in") else inf
    if tight is not None and left < full_in and not scene.alarmed("NOSPACE"):
        return pb.Fact(
            severity=pb.FAILING if left < DAY else pb.WARNING if left < WEEK else pb.SOUND,
            answer=f"Disk full in {age(left)}",
            detail=f"{size(tight.disk_free)} free on {tight.name}'s disk",
        )
    if not worst.quota:
        return pb.Fact(answer=f"Database uses {size(worst.db_size)}", detail="no quota")
    used = f"{percent(fill(worst))} of {size(worst.quota)} used"
    if scene.alarmed("NOSPACE") and has_room(scene):
        return pb.Fact(answer="The database has free space again", detail=used)
    if scene.alarmed("NOSPACE"):
        return pb.Fact(severity=pb.FAILING, answer="The database is full", detail=used)
    left = full_in
    severity = pb.SOUND
    if fill(worst) >= ALMOST_FULL or left < DAY:
        severity = pb.FAILING
    elif fill(worst) >= NEARLY_FULL or left < WEEK:
        severity = pb.WARNING
    if left < inf:
        return pb.Fact(severity=severity, answer=f"Database full in {age(left)}", detail=used)
    detail = f"{size(worst.db_size)} of {size(worst.quota)}"
    answer = f"Database is {percent(fill(worst))} full"
    return pb.Fact(severity=severity, answer=answer, detail=detail)


def certificates(scene: Scene) -> pb.Fact:
    """What expires next?"""
    found = endings(scene)
    if not any(member.release.startswith("kvorum") for member in scene.answering):
        return pb.Fact(severity=pb.UNKNOWN, answer="Certificates unknown")
    unread = [member.name for member in scene.answering if member.certificates_unknown]
    if unread and not found:
        why = f"the files have not been read yet on {listed(unread)}"
        return pb.Fact(severity=pb.UNKNOWN, answer="Certificates unknown", detail=why)
    if not found:
        return pb.Fact(answer="No certificates", detail="connections are not encrypted")
    left, whose = found[0].left(scene.now), f"on {found[0].member}"
    if left <= 0:
        return pb.Fact(severity=pb.FAILING, answer="Certificate has expired", detail=whose)
    severity = pb.WARNING if left < SOON else pb.SOUND
    return pb.Fact(severity=severity, answer=f"Certificate expires in {age(left)}", detail=whose)
