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
from kvorum.sidecar.insight.rules.validation import is_plain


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
_AFTER_ALL: Final = {"slow-disk": "The disks are fast again."}
"""The texts for resolved findings that were about all members, and so name none."""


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


def diagnose_with_evidence(scene: Scene) -> pb.DiagnoseResponse:
    """Return a diagnosis that includes the whole scene, so that the rules can be applied again."""
    found = diagnose(scene)
    _, now, revision, traffic, usual, space = scene
    found.evidence.CopyFrom(
        pb.Evidence(now=now, revision=revision, traffic=traffic, usual=usual, space=space)
    )
    return found


def revised(earlier: pb.DiagnoseResponse, scene: Scene) -> pb.DiagnoseResponse:
    """Apply all rules to a scene, and add what only a member's ``earlier`` diagnosis knows: since
    when a problem exists, and which ones have just been resolved. Only its names are used."""
    found = diagnose(scene)
    found.header.CopyFrom(earlier.header)
    started = {identity(one): one.since for one in earlier.findings if one.HasField("since")}
    for finding in found.findings:
        if identity(finding) in started:
            finding.since = started[identity(finding)]
    current = {(one.rule, one.member) for one in found.findings}
    for one in earlier.findings:
        if not (one.HasField("ended") and one.rule in AFTER) or (one.rule, one.member) in current:
            continue
        if all(map(is_plain, (one.member, one.user, one.address))):
            named = pb.Finding(rule=one.rule, member=one.member, user=one.user, address=one.address)
            found.findings.append(resolved(named, one.ended))
    return found


def identity(finding: pb.Finding) -> tuple[object, ...]:
    """Return the parts of a finding that stay the same while the problem lasts."""
    what = (finding.rule, finding.member, finding.column)
    return *what, finding.user, finding.address, finding.prefix


def resolved(finding: pb.Finding, now: int) -> pb.Finding:
    """Return the finding that reports the end of a problem at the time ``now``."""
    names = {"member": finding.member, "address": finding.address or finding.user}
    text = AFTER[finding.rule]
    if any(f"{{{field}}}" in text and not name for field, name in names.items()):
        text = _AFTER_ALL.get(finding.rule, f"Resolved: {finding.fault or finding.rule}")
    else:
        text = text.format_map(names)
    return pb.Finding(
        rule=finding.rule,
        severity=pb.SOUND,
        fault=text,
        ended=now,
        member=finding.member,
        user=finding.user,
        address=finding.address,
        prefix=finding.prefix,
    )


def _first_first(finding: pb.Finding) -> float:
    """Sort by date, and put findings without a date last."""
    return finding.since if finding.HasField("since") else float("inf")
