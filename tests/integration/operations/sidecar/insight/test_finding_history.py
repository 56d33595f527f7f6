"""Tests for the start times of findings, and for how long a finding stays visible after it is
resolved."""

from __future__ import annotations

import pytest

from kvorum._operations.sidecar.insight.handlers.diagnose import (
    RESOLVED_RETENTION_MS,
    FindingTracker,
)
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.rule_engine import (
    RESOLVED_TEXTS,
    make_resolved_finding,
)
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    NOW_MS,
    get_findings,
    make_cluster_state,
    make_report,
    make_unresponsive_report,
)


def make_state_at(now: int) -> ClusterState:
    return make_cluster_state()._replace(now=now)


def make_lag_findings(behind: int = 3900) -> list[pb.Finding]:
    return get_findings(
        "behind", make_report("n1"), make_report("n2", behind=behind), make_report("n3")
    )


def test_finding_in_first_diagnosis_has_no_start_time() -> None:
    history = FindingTracker()
    assert not history.update(make_lag_findings(), make_state_at(NOW_MS))[0].HasField("since")
    assert not history.update(make_lag_findings(5000), make_state_at(NOW_MS + 1000))[0].HasField(
        "since"
    )


def test_new_finding_starts_when_first_seen() -> None:
    history = FindingTracker()
    history.update([], make_state_at(NOW_MS))
    assert (
        history.update(make_lag_findings(), make_state_at(NOW_MS + 1000))[0].since == NOW_MS + 1000
    )
    assert (
        history.update(make_lag_findings(5000), make_state_at(NOW_MS + 2000))[0].since
        == NOW_MS + 1000
    )


def test_resolved_finding_is_kept_for_one_minute() -> None:
    history = FindingTracker()
    history.update(make_lag_findings(), make_state_at(NOW_MS))
    [resolved] = history.update([], make_state_at(NOW_MS + 1000))
    assert (resolved.fault, resolved.severity) == ("n2 has caught up.", pb.SOUND)
    assert resolved.ended == NOW_MS + 1000
    step = 10_000
    for now in range(NOW_MS + step, NOW_MS + RESOLVED_RETENTION_MS + 1000, step):
        assert history.update([], make_state_at(now)) == [resolved]
    assert history.update([], make_state_at(NOW_MS + RESOLVED_RETENTION_MS + 1000)) == []


def test_recurring_finding_is_no_longer_resolved() -> None:
    history = FindingTracker()
    history.update(make_lag_findings(), make_state_at(NOW_MS))
    history.update([], make_state_at(NOW_MS + 1000))
    [finding] = history.update(make_lag_findings(), make_state_at(NOW_MS + 2000))
    assert finding.severity == pb.WARNING


def test_findings_of_unresponsive_member_are_not_reported_as_resolved() -> None:
    history = FindingTracker()
    history.update(
        [*make_lag_findings(), pb.Finding(rule="nearly-full", members=["n2"])],
        make_state_at(NOW_MS),
    )
    members = make_report("n1"), make_unresponsive_report("n2"), make_report("n3")
    findings = history.update(get_findings("silent", *members), make_cluster_state(*members))
    assert [finding.rule for finding in findings] == ["silent"]


def test_history_is_discarded_after_long_gap() -> None:
    history = FindingTracker()
    history.update(make_lag_findings(), make_state_at(NOW_MS))
    assert history.update([], make_state_at(NOW_MS + 3_600_000)) == []


@pytest.mark.parametrize("rule", [name for name, text in RESOLVED_TEXTS.items() if text])
def test_resolved_finding_never_has_blank_name(rule: str) -> None:
    resolved = make_resolved_finding(pb.Finding(rule=rule, fault="It is broken."), 2000)
    assert "{" not in RESOLVED_TEXTS[rule] or resolved.fault != RESOLVED_TEXTS[rule].format(
        member="", address=""
    )


@pytest.mark.parametrize("names", [("", "n1"), ("n1", "")])
def test_slow_disk_is_not_resolved_when_only_its_scope_changes(names: tuple[str, str]) -> None:
    history = FindingTracker()
    history.update([pb.Finding(rule="slow-disk", member=names[0])], make_state_at(1000))
    changed = [pb.Finding(rule="slow-disk", member=names[1])]
    assert history.update(changed, make_state_at(2000)) == changed
