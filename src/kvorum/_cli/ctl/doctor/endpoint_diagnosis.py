"""What ``doctor`` can say if no endpoint gives a diagnosis, and the members are unknown."""

from __future__ import annotations

from typing import Final

from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState, has_stopped
from kvorum._operations.sidecar.insight.rules.formatting import join_names, spell_number
from kvorum._operations.sidecar.insight.rules.rule_engine import diagnose_cluster
from kvorum._wire.pb import insightpb as pb

_RULES_ABOUT_ENDPOINTS: Final = ("silent", "not-yet-valid")
"""The rules that are right however many members there are."""


def diagnose_endpoints(state: ClusterState) -> pb.DiagnoseResponse:
    """Diagnose a state that has one member for each endpoint. The cluster may have more."""
    response = diagnose_cluster(state)
    if state.responsive_members:
        # Those that respond have said that they have no leader.
        findings = [finding for finding in response.findings if finding.rule != "even"]
    else:
        count = len(state.members)
        writes = response.facts[pb.Fact.WRITES]
        writes.answer = "No endpoint is responding"
        writes.detail = f"{spell_number(count)} {'was' if count == 1 else 'were'} asked"
        findings = [item for item in response.findings if item.rule in _RULES_ABOUT_ENDPOINTS]
        for finding in findings:
            finding.severity = pb.FAILING
        findings.append(_make_unknown_finding(state))
    return pb.DiagnoseResponse(
        facts=response.facts, findings=findings, checks=response.checks, members=response.members
    )


def _make_unknown_finding(state: ClusterState) -> pb.Finding:
    stopped = [member.name for member in state.members if has_stopped(member)]
    step = f" Start {join_names(stopped)} again, unless the address is wrong." if stopped else ""
    return pb.Finding(
        rule="not-asked",
        severity=pb.UNKNOWN,
        fault="The state of the rest of the cluster is unknown.",
        figures="If it has more members, they may still accept writes. To ask them, add their"
        f" client URLs to --endpoints.{step}",
    )
