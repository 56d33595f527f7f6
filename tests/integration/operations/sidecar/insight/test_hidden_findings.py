"""A finding that disappears is only called resolved if the cluster shows that it is."""

from __future__ import annotations

from typing import Any, Final

import pytest

from kvorum._cli.ctl.doctor.diagnosis_collector import MemberDiagnosis, merge_diagnoses
from kvorum._operations.sidecar.insight.handlers.diagnose import FindingTracker
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.rule_engine import (
    diagnose_cluster,
    diagnose_with_evidence,
)
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    NOW_MS,
    make_cluster_state,
    make_report,
    make_unresponsive_report,
)

N1: Final = make_report("n1")
N2: Final = make_report("n2")
N3: Final = make_report("n3")
ALONE: Final = make_report("n1", leader=0, state=pb.MemberReport.CANDIDATE)
HEALTHY: Final = make_cluster_state()
FLOOD: Final = pb.TrafficResponse(all={"calls": 900}, senders=[{"address": "a", "calls": 900}])
QUIET: Final = pb.TrafficResponse()


def freeze(name: str) -> pb.MemberReport:
    return make_unresponsive_report(name, "no response within 1 s")


def with_n3(**fields: Any) -> ClusterState:
    return make_cluster_state(N1, N2, make_report("n3", **fields))


def with_backup(age_ms: int, **fields: Any) -> ClusterState:
    return with_n3(backup={"taking": True, "newest": NOW_MS - age_ms}, **fields)


def list_resolved(*states: ClusterState) -> list[str]:
    """Return what is called resolved after the last state."""
    history = FindingTracker()
    for state in states:
        findings = history.update(list(diagnose_cluster(state).findings), state)
    return [finding.fault for finding in findings if finding.ended]


BROKEN_LINK: Final = with_n3(links=[{"member": 2, "error": "no route to host"}])
STORIES: Final = {
    "n3 is responding again.": (
        make_cluster_state(N1, N2, freeze("n3")),
        make_cluster_state(ALONE, freeze("n2"), freeze("n3")),
        HEALTHY,
    ),
    "Writes work again.": (
        make_cluster_state(ALONE, freeze("n2"), freeze("n3")),
        make_cluster_state(ALONE, make_report("n2", leader=0), freeze("n3")),
        HEALTHY,
    ),
    "The cluster has a leader again.": (
        make_cluster_state(ALONE, make_report("n2", leader=0), make_report("n3", leader=0)),
        make_cluster_state(ALONE, freeze("n2"), freeze("n3")),
        HEALTHY,
    ),
    "The members can connect to n2 again.": (
        BROKEN_LINK,
        make_cluster_state(N1, N2, freeze("n3")),
        HEALTHY,
    ),
    "n3's disk is fast again.": (with_n3(sync_p99=0.5), with_n3(sync_p99=None), HEALTHY),
    "n3 has caught up.": (with_n3(behind=5000), with_n3(secondhand=True), HEALTHY),
    "Backups are up to date again.": (
        with_backup(900_000),
        with_backup(900_000, started=NOW_MS),
        with_backup(1000),
    ),
    "Traffic from a is back to normal.": (
        make_cluster_state(traffic=FLOOD, baseline_traffic=QUIET),
        make_cluster_state(traffic=FLOOD, baseline_traffic=FLOOD),
        make_cluster_state(traffic=QUIET, baseline_traffic=FLOOD),
    ),
}
"""For each good news: a state with the problem, one that only hides it, and one without it."""


@pytest.mark.parametrize("news", STORIES)
def test_hidden_problem_is_resolved_once_when_it_ends(news: str) -> None:
    failing, hidden, ended = STORIES[news]
    assert news not in list_resolved(failing, hidden)
    assert list_resolved(failing, hidden, ended).count(news) == 1
    assert list_resolved(failing, ended).count(news) == 1


def test_good_news_is_withdrawn_when_it_may_no_longer_be_true() -> None:
    failing, hidden, ended = STORIES["n3 is responding again."]
    assert list_resolved(failing, ended, hidden) == []


def test_removed_member_is_not_responding_again() -> None:
    failing = make_cluster_state(N1, N2, N3, make_unresponsive_report("n4", learner=True))
    assert list_resolved(failing, HEALTHY) == []


def test_doctor_does_not_repeat_good_news_that_the_reports_contradict() -> None:
    response = diagnose_with_evidence(make_cluster_state(ALONE, freeze("n2"), freeze("n3")))
    response.findings.add(rule="silent", member="n3", ended=NOW_MS)
    merged = merge_diagnoses([MemberDiagnosis("n1", response, 0.0)], {})
    assert not any(finding.ended for finding in merged.findings)
    assert merged.findings[0].members == ["n2", "n3"]
