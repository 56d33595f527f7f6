"""The list of all rules, and the function that applies them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from kvorum._operations.sidecar.insight.rules import (
    autopilot,
    backups,
    certificate_expiry,
    connectivity,
    data_integrity,
    heavy_clients,
    member_outliers,
    queues,
    quorum,
    quota,
    space_and_alarms,
)
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.health_summary import build_health_summary
from kvorum._operations.sidecar.insight.rules.member_exit_reasons import (
    add_exit_reasons_to_findings,
)
from kvorum._operations.sidecar.insight.rules.report_sanitizer import is_safe_name
from kvorum._operations.sidecar.insight.rules.resolution import is_resolved
from kvorum._wire.pb import insightpb as pb


class DiagnosticRule(NamedTuple):
    """A rule. ``resolved_text`` is the text that is shown when the problem has been resolved."""

    name: str
    check: Callable[[ClusterState], Iterator[pb.Finding]]
    resolved_text: str


_QUEUE_RULES: Final = (
    DiagnosticRule("unserved", queues.check_unserved_queues, ""),
    DiagnosticRule("set-aside", queues.check_work_set_aside, ""),
    DiagnosticRule("queues-unchecked", queues.check_count_is_complete, ""),
)
"""Each user sees other queues, so a member keeps no history of these findings."""

RULES: Final = (
    DiagnosticRule("no-majority", quorum.check_quorum_lost, "Writes work again."),
    DiagnosticRule("no-leader", quorum.check_no_leader, "The cluster has a leader again."),
    DiagnosticRule(
        "corrupt", space_and_alarms.check_corrupt_alarm, "The CORRUPT alarm was cleared."
    ),
    DiagnosticRule(
        "diverged", data_integrity.check_data_divergence, "The members have the same data again."
    ),
    DiagnosticRule(
        "damaged-records",
        data_integrity.check_corrupt_records,
        "{member} has no damaged records any more.",
    ),
    DiagnosticRule(
        "full",
        space_and_alarms.check_nospace_alarm,
        "Writes work again: the database has free space.",
    ),
    DiagnosticRule("stray-alarm", quorum.check_orphaned_alarms, "The leftover alarm was cleared."),
    DiagnosticRule("slow-disk", member_outliers.check_slow_disks, "{member}'s disk is fast again."),
    DiagnosticRule(
        "slow-leader", autopilot.check_slow_leader, "Leadership no longer needs to move."
    ),
    DiagnosticRule(
        "damaged-disk",
        member_outliers.check_disk_corruption,
        "No more damage has been found since {member} started.",
    ),
    DiagnosticRule(
        "replaced", data_integrity.check_recent_repairs, "{member} has needed no repair for a day."
    ),
    DiagnosticRule(
        "scrub-failing",
        data_integrity.check_failing_scrubs,
        "{member} no longer reports failed scrubs.",
    ),
    DiagnosticRule(
        "former-member",
        data_integrity.check_former_members,
        "No former member contacts {member} any more.",
    ),
    DiagnosticRule(
        "not-yet-valid",
        connectivity.check_certificates_not_yet_valid,
        "{member} is no longer affected by a wrong clock.",
    ),
    DiagnosticRule(
        "cut-off", connectivity.check_isolated_members, "{member} is no longer cut off."
    ),
    DiagnosticRule(
        "link", connectivity.check_broken_links, "The members can connect to {member} again."
    ),
    DiagnosticRule("silent", quorum.check_unresponsive_members, "{member} is responding again."),
    DiagnosticRule("behind", member_outliers.check_replication_lag, "{member} has caught up."),
    DiagnosticRule(
        "disk-reads",
        member_outliers.check_disk_reads,
        "Disk reads no longer slow down {member}.",
    ),
    DiagnosticRule(
        "slow-calls", member_outliers.check_slow_requests, "Requests to {member} are fast again."
    ),
    DiagnosticRule(
        "flood", heavy_clients.check_flooding_clients, "Traffic from {address} is back to normal."
    ),
    DiagnosticRule(
        "busy", member_outliers.check_cpu_saturation, "{member} is no longer at its CPU limit."
    ),
    DiagnosticRule(
        "low-disk",
        space_and_alarms.check_low_disk_space,
        "{member}'s disk has enough free space again.",
    ),
    DiagnosticRule(
        "disk-filling",
        space_and_alarms.check_disk_filling,
        "{member}'s disk is no longer filling up.",
    ),
    DiagnosticRule(
        "nearly-full",
        space_and_alarms.check_database_nearly_full,
        "The database has enough free space again.",
    ),
    DiagnosticRule("quotas", quota.check_quotas_differ, "The members have the same quota again."),
    DiagnosticRule(
        "autopilot", autopilot.check_autopilot_blocked, "The autopilot is no longer held back."
    ),
    DiagnosticRule(
        "backup-bad", backups.check_backup_restorable, "The newest backup can be restored."
    ),
    DiagnosticRule("backup-late", backups.check_backup_lag, "Backups are up to date again."),
    DiagnosticRule(
        "backup-fork", backups.check_backup_fork, "No member reports another line of history."
    ),
    DiagnosticRule(
        "backup-error", backups.check_backup_errors, "No member reports a backup error any more."
    ),
    DiagnosticRule(
        "certificate",
        certificate_expiry.check_certificates_expiring_soon,
        "The certificate on {member} was replaced.",
    ),
    DiagnosticRule("clock", member_outliers.check_clock_skew, "{member}'s clock is correct again."),
    DiagnosticRule(
        "version",
        member_outliers.check_version_mismatch,
        "{member} now runs the same release as the others.",
    ),
    DiagnosticRule(
        "even", quorum.check_even_voter_count, "The number of voting members is odd again."
    ),
    DiagnosticRule("learner", quorum.check_unpromoted_learners, "{member} is now a voting member."),
    DiagnosticRule(
        "uncompiled",
        member_outliers.check_uncompiled_members,
        "All responding members are compiled.",
    ),
    *_QUEUE_RULES,
    DiagnosticRule("growing", space_and_alarms.forecast_database_full, ""),
    DiagnosticRule("certificate-later", certificate_expiry.forecast_certificate_expiry, ""),
)
"""Findings of equal severity are shown in this order."""

RESOLVED_TEXTS: Final = {rule.name: rule.resolved_text for rule in RULES}
_CLUSTER_WIDE_RESOLVED_TEXTS: Final = {"slow-disk": "The disks are fast again."}
"""The texts for resolved findings that were about all members, and so name none."""
SUPERSEDED_BY: Final = {
    "nearly-full": ("full",),
    "slow-calls": ("disk-reads",),
    "autopilot": ("nearly-full", "full"),
    "backup-error": ("backup-late", "backup-bad"),
}
"""The rules that take over from a rule when its problem gets worse."""


def diagnose_cluster(cluster: ClusterState) -> pb.DiagnoseResponse:
    """Apply all rules to the cluster state."""
    findings = list(_apply_rules(RULES, cluster))
    findings = connectivity.drop_findings_caused_by_clock_skew(findings, cluster)
    findings = _drop_repeated_autopilot_advice(findings, cluster)
    add_exit_reasons_to_findings(findings, cluster.members)
    findings.sort(key=_get_severity_sort_key)
    return pb.DiagnoseResponse(
        facts=build_health_summary(cluster),
        findings=[finding for finding in findings if finding.severity != pb.LATER],
        next=sorted(
            (finding for finding in findings if finding.severity == pb.LATER),
            key=_get_date_sort_key,
        ),
        checks=len(RULES),
        members=cluster.members,
        autopilot=autopilot.describe_status(cluster),
    )


def _apply_rules(rules: Iterable[DiagnosticRule], cluster: ClusterState) -> Iterator[pb.Finding]:
    for rule in rules:
        for finding in rule.check(cluster):
            finding.rule = rule.name
            yield finding


def add_queue_findings(diagnosis: pb.DiagnoseResponse, evidence: pb.QueuesResponse) -> None:
    """Add the findings about queues to a diagnosis that was made without them."""
    diagnosis.evidence.queues.CopyFrom(evidence)
    diagnosis.findings.extend(_apply_rules(_QUEUE_RULES, extract_cluster_state(diagnosis)))
    diagnosis.findings.sort(key=_get_severity_sort_key)


def _drop_repeated_autopilot_advice(
    findings: list[pb.Finding], cluster: ClusterState
) -> list[pb.Finding]:
    """While the autopilot is in charge, the findings about space say what holds it back."""
    is_repeated = autopilot.is_in_charge(cluster) and any(
        finding.rule in SUPERSEDED_BY["autopilot"] for finding in findings
    )
    return [finding for finding in findings if not (is_repeated and finding.rule == "autopilot")]


def diagnose_with_evidence(cluster: ClusterState) -> pb.DiagnoseResponse:
    """Return a diagnosis that includes the full cluster state, so that the rules can be rerun."""
    response = diagnose_cluster(cluster)
    _, now, revision, traffic, usual, space, counted = cluster
    evidence = pb.Evidence(
        now=now, revision=revision, traffic=traffic, usual=usual, space=space, queues=counted
    )
    response.evidence.CopyFrom(evidence)
    return response


def extract_cluster_state(response: pb.DiagnoseResponse) -> ClusterState:
    """Return the state from which `diagnose_with_evidence` has made a diagnosis."""
    evidence = response.evidence
    now = evidence.now or max((member.last_heard for member in response.members), default=0)
    return ClusterState(
        response.members,
        now,
        evidence.revision,
        evidence.traffic if evidence.HasField("traffic") else None,
        evidence.usual if evidence.HasField("usual") else None,
        evidence.space if evidence.HasField("space") else None,
        evidence.queues if evidence.HasField("queues") else None,
    )


def rerun_diagnosis(earlier: pb.DiagnoseResponse, cluster: ClusterState) -> pb.DiagnoseResponse:
    """Apply all rules to the cluster state, and take from a member's ``earlier`` diagnosis when
    each problem started and which have just been resolved. Names are copied from it, but never
    texts or commands."""
    response = diagnose_cluster(cluster)
    response.header.CopyFrom(earlier.header)
    start_times = {
        get_finding_key(finding): finding.since
        for finding in earlier.findings
        if finding.HasField("since")
    }
    for finding in response.findings:
        if get_finding_key(finding) in start_times:
            finding.since = start_times[get_finding_key(finding)]
    current = {(finding.rule, finding.member) for finding in response.findings}
    for old_finding in earlier.findings:
        if (
            not (old_finding.HasField("ended") and old_finding.rule in RESOLVED_TEXTS)
            or (old_finding.rule, old_finding.member) in current
            or not is_resolved(old_finding, cluster)
        ):
            continue
        if all(map(is_safe_name, (old_finding.member, old_finding.user, old_finding.address))):
            stripped = pb.Finding(
                rule=old_finding.rule,
                member=old_finding.member,
                user=old_finding.user,
                address=old_finding.address,
            )
            response.findings.append(make_resolved_finding(stripped, old_finding.ended))
    return response


def get_finding_key(finding: pb.Finding) -> tuple[object, ...]:
    """Return the parts of a finding that stay the same while the problem lasts."""
    subject = (finding.rule, finding.member, finding.column)
    return *subject, finding.user, finding.address, finding.prefix


def make_resolved_finding(finding: pb.Finding, now: int) -> pb.Finding:
    """Return the finding that reports the end of a problem at the time ``now``."""
    names = {"member": finding.member, "address": finding.address or finding.user}
    text = RESOLVED_TEXTS[finding.rule]
    if any(f"{{{field}}}" in text and not name for field, name in names.items()):
        text = _CLUSTER_WIDE_RESOLVED_TEXTS.get(
            finding.rule, f"Resolved: {finding.fault or finding.rule}"
        )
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


def _get_severity_sort_key(finding: pb.Finding) -> tuple[bool, bool, int]:
    """Put the worst first, and those that have been resolved last."""
    return finding.HasField("ended"), finding.severity == pb.NOTE, -finding.severity


def _get_date_sort_key(finding: pb.Finding) -> float:
    """Sort by date, and put findings without a date last."""
    return finding.since if finding.HasField("since") else float("inf")
