"""Test the Prometheus rules and the Grafana dashboard: promtool accepts the queries, each alert
fires when it should, and members export every metric that is queried."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from shutil import which
from typing import Any, Final

import pytest
import yaml

from harness.prerequisites import require_prerequisite
from harness.user_project import ROOT
from kvorum._common.metrics.definitions import BackupMetrics, MemberMetricGroups
from kvorum._member.api.http.prometheus_exposition import build_process_metrics
from kvorum._member.api.http.queue_metrics import QueueMetrics

DEPLOY_DIR: Final = ROOT / "deploy"
RULES_PATH: Final = DEPLOY_DIR / "prometheus-rules.yaml"
DASHBOARD_PATH: Final = DEPLOY_DIR / "grafana-dashboard.json"
ALERT_TESTS_PATH: Final = Path(__file__).with_name("alerts.yaml")
METRIC_PATTERN: Final = re.compile(r"\b(?:etcd|grpc_server|kvorum|process)_\w+")

ETCD_MIXIN_METRICS: Final = (
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_network_peer_round_trip_time_seconds_bucket",
    "etcd_network_peer_sent_failures_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_quota_backend_bytes",
    "grpc_server_handled_total",
    "grpc_server_handling_seconds_bucket",
)
"""Metrics used by the alerts in etcd's monitoring mixin."""


def run_promtool(*args: str | Path) -> None:
    executable = which("promtool")
    require_prerequisite(
        executable is not None, "promtool is missing: install the Debian package prometheus"
    )
    result = subprocess.run([str(executable), *args], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def load_alert_rules() -> list[dict[str, Any]]:
    (group,) = yaml.safe_load(RULES_PATH.read_text())["groups"]
    return list(group["rules"])


def load_dashboard_queries() -> list[str]:
    """Return the dashboard's queries, with Grafana's variables substituted."""
    panels = json.loads(DASHBOARD_PATH.read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    return [query.replace("$__rate_interval", "1m").replace("$job", "kvorum") for query in queries]


def test_each_alert_fires_when_it_should() -> None:
    run_promtool("test", "rules", ALERT_TESTS_PATH)
    fired = set(re.findall(r'alertname="(\w+)"', ALERT_TESTS_PATH.read_text()))
    assert fired == {rule["alert"] for rule in load_alert_rules()}


def test_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    rules = [
        {"record": f"panel:{number}", "expr": query}
        for number, query in enumerate(load_dashboard_queries())
    ]
    file = tmp_path / "panels.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    run_promtool("check", "rules", file)


@pytest.mark.parametrize("consumer", ["rules", "dashboard", "mixin"])
def test_member_exports_all_queried_metrics(consumer: str, exported_metrics: set[str]) -> None:
    queried = {
        "rules": METRIC_PATTERN.findall(" ".join(rule["expr"] for rule in load_alert_rules())),
        "dashboard": METRIC_PATTERN.findall(" ".join(load_dashboard_queries())),
        "mixin": ETCD_MIXIN_METRICS,
    }[consumer]
    assert queried
    assert set(queried) - exported_metrics == set()


@pytest.fixture(scope="module")
def exported_metrics() -> set[str]:
    """The names of all metrics that a member exports, including those with no samples yet."""
    names = set()
    member_registry = MemberMetricGroups(extensive=True).registry
    BackupMetrics(member_registry)
    QueueMetrics(member_registry)
    for registry in (member_registry, build_process_metrics()):
        for family in registry:
            names.add(f"{family.name}_bucket" if family.kind == "histogram" else family.name)
    return names
