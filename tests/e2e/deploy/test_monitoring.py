"""The rules of Prometheus and the dashboard of Grafana: promtool takes them, each alert fires when
it should, and a member serves the metrics that they ask for."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from shutil import which
from typing import Any, Final

import pytest
import yaml

from kvorum.common.telemetry import BackupMetrics, Telemetry
from kvorum.member.api.http.metrics import process_registry
from tests.harness.need import need
from tests.harness.project import ROOT

DEPLOY: Final = ROOT / "deploy"
RULES: Final = DEPLOY / "prometheus-rules.yaml"
DASHBOARD: Final = DEPLOY / "grafana-dashboard.json"
ALERTS: Final = Path(__file__).with_name("alerts.yaml")
METRIC: Final = re.compile(r"\b(?:etcd|grpc_server|kvorum|process)_\w+")

MIXIN: Final = (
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
"""What the alerts of etcd's own mixin ask for."""


def promtool(*words: str | Path) -> None:
    program = which("promtool")
    need(program is not None, "promtool is missing: it is in Debian's package prometheus")
    done = subprocess.run([str(program), *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def rules() -> list[dict[str, Any]]:
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    return list(group["rules"])


def panels() -> list[str]:
    """The expressions of the dashboard, with its variables filled in."""
    found = json.loads(DASHBOARD.read_text())["panels"]
    texts = [target["expr"] for panel in found for target in panel["targets"]]
    return [text.replace("$__rate_interval", "1m").replace("$job", "kvorum") for text in texts]


def test_each_alert_fires_when_it_should() -> None:
    promtool("test", "rules", ALERTS)
    fired = set(re.findall(r'alertname="(\w+)"', ALERTS.read_text()))
    assert fired == {rule["alert"] for rule in rules()}


def test_prometheus_takes_what_the_dashboard_asks(tmp_path: Path) -> None:
    asked = [{"record": f"panel:{number}", "expr": text} for number, text in enumerate(panels())]
    file = tmp_path / "panels.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": asked}]}))
    promtool("check", "rules", file)


@pytest.mark.parametrize("asker", ["rules", "dashboard", "mixin"])
def test_a_member_serves_what_is_asked_for(asker: str, served: set[str]) -> None:
    asked = {
        "rules": METRIC.findall(" ".join(rule["expr"] for rule in rules())),
        "dashboard": METRIC.findall(" ".join(panels())),
        "mixin": MIXIN,
    }[asker]
    assert asked
    assert set(asked) - served == set()


@pytest.fixture(scope="module")
def served() -> set[str]:
    """The metrics of a member, by name, those too that have no values before something happens."""
    names = set()
    own = Telemetry(extensive=True).registry
    BackupMetrics(own)
    for registry in (own, process_registry()):
        for family in registry:
            names.add(f"{family.name}_bucket" if family.kind == "histogram" else family.name)
    return names
