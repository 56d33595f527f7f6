"""The list of all rules, and the function that applies them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules import (
    backups,
    certificates,
    integrity,
    links,
    odd,
    quorum,
    room,
    senders,
)
from kvorum.sidecar.insight.rules.facts import facts
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.stopped import explain


class Rule(NamedTuple):
    """A rule. ``after`` is the text that is shown when the problem has been resolved."""

    name: str
    look: Callable[[Scene], Iterator[pb.Finding]]
    after: str


RULES: Final = (
    Rule("no-majority", quorum.no_majority, "Writes work again."),
    Rule("no-leader", quorum.no_leader, "The cluster has a leader again."),
    Rule("corrupt", room.corrupt, "The CORRUPT alarm was cleared."),
    Rule("diverged", integrity.diverged, "The members have the same data again."),
    Rule("damaged-records", integrity.damaged_records, "{member} has no damaged records any more."),
    Rule("full", room.full, "Writes work again: the database has free space."),
    Rule("stray-alarm", quorum.stray_alarm, "The leftover alarm was cleared."),
    Rule("slow-disk", odd.slow_disk, "{member}'s disk is fast again."),
    Rule("damaged-disk", odd.damaged_disk, "No more damage has been found since {member} started."),
    Rule("replaced", integrity.replaced, "{member} has needed no repair for a day."),
    Rule("not-yet-valid", links.too_early, "{member} is no longer affected by a wrong clock."),
    Rule("cut-off", links.cut_off, "{member} is no longer cut off."),
    Rule("link", links.broken, "The members can connect to {member} again."),
    Rule("silent", quorum.silent, "{member} is responding again."),
    Rule("behind", odd.behind, "{member} has caught up."),
    Rule("slow-calls", odd.slow_calls, "Requests to {member} are fast again."),
    Rule("flood", senders.flood, "Traffic from {address} is back to normal."),
    Rule("busy", odd.busy, "{member} is no longer at its CPU limit."),
    Rule("low-disk", room.low_disk, "{member}'s disk has enough free space again."),
    Rule("disk-filling", room.disk_filling, "{member}'s disk is no longer filling up."),
    Rule("nearly-full", room.nearly_full, "The database has enough free space again."),
    Rule("backup-bad", backups.bad, "The newest backup can be restored."),
    Rule("backup-late", backups.late, "Backups are up to date again."),
    Rule("certificate", certificates.ends_soon, "The certificate on {member} was replaced."),
    Rule("clock", odd.clock, "{member}'s clock is correct again."),
    Rule("version", odd.version, "{member} now runs the same release as the others."),
    Rule("even", quorum.even, "The number of voting members is odd again."),
    Rule("learner", quorum.learner, "{member} is now a voting member."),
    Rule("growing", room.growing, ""),
    Rule("certificate-later", certificates.ends_later, ""),
)
"""Findings of equal severity are shown in this order."""

AFTER: Final = {rule.name: rule.after for rule in RULES}
_REACH: Final = ("no-majority", "no-leader", "not-yet-valid", "cut-off", "link", "silent")
"""The rules whose findings can turn out to be wrong when another member reports."""


def diagnose(scene: Scene) -> pb.DiagnoseResponse:
    """Apply all rules to a scene."""
    found = []
    for rule in RULES:
        for finding in rule.look(scene):
            finding.rule = rule.name
            found.append(finding)
    found = links.without_symptoms(found, scene)
    explain(found, scene.members)
    found.sort(key=lambda one: -one.severity)
    return pb.DiagnoseResponse(
        facts=facts(scene),
        findings=[one for one in found if one.severity != pb.LATER],
        next=sorted((one for one in found if one.severity == pb.LATER), key=_first_first),
        checks=len(RULES),
        members=scene.members,
    )


def revised(earlier: pb.DiagnoseResponse, scene: Scene) -> pb.DiagnoseResponse:
    """Return a diagnosis with more members' reports than an ``earlier`` one. The scene has no
    statistics, so the earlier findings are kept, except those about who reaches whom."""
    new = diagnose(scene)
    kept = [one for one in earlier.findings if one.rule not in _REACH and not one.ended]
    known = {(one.rule, one.member) for one in kept}
    added = [one for one in new.findings if (one.rule, one.member) not in known]
    return pb.DiagnoseResponse(
        header=earlier.header,
        facts=[*new.facts[: pb.Fact.SPACE], *earlier.facts[pb.Fact.SPACE :]],
        findings=sorted((*added, *kept), key=lambda one: -one.severity),
        next=earlier.next,
        checks=new.checks,
        members=scene.members,
    )


def _first_first(finding: pb.Finding) -> float:
    """Sort by date, and put findings without a date last."""
    return finding.since if finding.HasField("since") else float("inf")
