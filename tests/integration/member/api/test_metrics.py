"""Tests for the /metrics output. Metric names, types, labels and buckets must match etcd's."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, cast

import prometheus_client
import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.metrics.types import (
    MAX_CHILDREN,
    Histogram,
    MetricRegistry,
    exponential_buckets,
)
from kvorum._member.api.http.prometheus_exposition import (
    MetricsHandler,
    PrometheusCollector,
    PrometheusTextRenderer,
    build_process_metrics,
    format_go_float,
)
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse

ETCD_METRICS: list[dict[str, Any]] = json.loads(
    (Path(__file__).parent / "etcd_metrics.json").read_text()
)
GRPC_FAMILIES = {
    "grpc_server_started_total",
    "grpc_server_handled_total",
    "grpc_server_msg_received_total",
    "grpc_server_msg_sent_total",
}
KVORUM_STARTUP_FAMILIES = {
    "kvorum_damaged_records_repaired_total",
    "kvorum_members_agreed_timestamp_seconds",
    "kvorum_memory_budget_bytes",
    "kvorum_memory_budget_evictions_total",
    "kvorum_memory_budget_refusals_total",
    "kvorum_scrub_timestamp_seconds",
    "kvorum_disk_free_bytes",
    "kvorum_event_loop_major_faults_total",
    "kvorum_wal_disk_free_bytes",
    "kvorum_server_failures_total",
}
KVORUM_FAMILIES = KVORUM_STARTUP_FAMILIES | {
    "kvorum_certificate_expiry_timestamp_seconds",
    "kvorum_memory_budget_used_bytes",
    "kvorum_operation_progress_ratio",
    "kvorum_peer_clock_difference_seconds",
}
PROCESS_FAMILIES = {
    "process_cpu_seconds_total",
    "process_max_fds",
    "process_network_receive_bytes_total",
    "process_network_transmit_bytes_total",
    "process_open_fds",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "process_virtual_memory_bytes",
    "process_virtual_memory_max_bytes",
}


def scrape_metrics(telemetry: MemberMetricGroups, query: str = "") -> str:
    request = HttpRequest("GET", "/metrics", query, [], b"", "1.1")
    response = MetricsHandler(telemetry).handle(request)
    assert isinstance(response, HttpResponse)
    assert isinstance(response.body, bytes)
    return response.body.decode()


def parse_family_names(text: str) -> set[str]:
    return {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")}


@pytest.mark.parametrize("row", ETCD_METRICS, ids=lambda row: row["name"])
def test_metric_declaration_matches_etcd(row: dict[str, Any]) -> None:
    declared = {family.name: family for family in MemberMetricGroups().registry}
    family = declared[row["name"]]
    assert family.kind == row["type"]
    assert sorted(family.labels) == sorted(row["labels"])
    assert family.help.endswith(".")
    assert (len(family.children()) == 1) == row["at_start"]


def test_no_unexpected_metrics_are_declared() -> None:
    names = {family.name for family in MemberMetricGroups().registry}
    assert names - {row["name"] for row in ETCD_METRICS} == GRPC_FAMILIES | KVORUM_FAMILIES


@pytest.mark.parametrize(
    "row", [row for row in ETCD_METRICS if row["buckets"]], ids=lambda row: row["name"]
)
def test_histogram_buckets_match_etcd(row: dict[str, Any]) -> None:
    declared = {family.name: family for family in MemberMetricGroups().registry}
    family = cast(Any, declared[row["name"]])
    child = family.with_labels(*("x" for _ in family.labels))
    assert isinstance(child, Histogram)
    assert child.bounds == exponential_buckets(**row["buckets"])


def test_extensive_metrics_include_grpc_handling_time() -> None:
    names = {family.name for family in MemberMetricGroups(extensive=True).registry}
    assert "grpc_server_handling_seconds" in names


def test_first_scrape_includes_all_etcd_startup_families() -> None:
    expected = {row["name"] for row in ETCD_METRICS if row["at_start"]}
    text = scrape_metrics(MemberMetricGroups())
    handler_families = {
        "promhttp_metric_handler_requests_total",
        "promhttp_metric_handler_requests_in_flight",
    }
    assert (
        parse_family_names(text)
        == expected | PROCESS_FAMILIES | handler_families | KVORUM_STARTUP_FAMILIES
    )


def test_gauge_callbacks_run_at_scrape_time() -> None:
    registry = MetricRegistry()
    values: dict[tuple[str, ...], float] = {("1",): 1}
    registry.gauge_family("a", "A.", "x").set_function(lambda: values)
    registry.gauge("b", "B.").set_function(lambda: len(values))
    exposition = PrometheusTextRenderer([registry])
    assert b'a{x="1"} 1\n' in exposition.render()
    values.clear()
    values["2",] = 5
    values["3",] = 6
    text = exposition.render()
    assert b'a{x="2"} 5\na{x="3"} 6\n' in text
    assert b'x="1"' not in text
    assert text.endswith(b"b 2\n")


def test_label_sets_are_bounded() -> None:
    registry = MetricRegistry()
    family = registry.counter_family("a_total", "A.", "from_a_client")
    for number in range(MAX_CHILDREN + 50):
        family.with_labels(str(number)).value += 1
    children = dict(family.children())
    assert len(children) == MAX_CHILDREN + 1
    assert children["other",].value == 50


def test_name_parameter_filters_families() -> None:
    telemetry = MemberMetricGroups()
    query = "name[]=etcd_mvcc_put_total&name%5B%5D=etcd_mvcc_hash_duration_seconds_sum"
    text = scrape_metrics(telemetry, query)
    assert parse_family_names(text) == {"etcd_mvcc_put_total", "etcd_mvcc_hash_duration_seconds"}


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.001, "0.001"),
        (0.0001, "0.0001"),
        (0.00001, "1e-05"),
        (1.0, "1"),
        (8.192, "8.192"),
        (524288.0, "524288"),
        (1048576.0, "1.048576e+06"),
        (1000000.0, "1e+06"),
        (52.4288, "52.4288"),
    ],
)
def test_bucket_bounds_use_go_float_format(value: float, text: str) -> None:
    assert format_go_float(value) == text


def test_process_metrics_are_accurate() -> None:
    text = PrometheusTextRenderer([build_process_metrics()]).render().decode()
    values = {
        sample.name: sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert values.keys() == PROCESS_FAMILIES
    assert abs(values["process_cpu_seconds_total"] - sum(os.times()[:2])) < 5
    assert 3 <= values["process_open_fds"] < values["process_max_fds"]
    assert values["process_resident_memory_bytes"] > 5e6
    collector = prometheus_client.ProcessCollector(registry=None)
    expected = {
        sample.name: sample.value for family in collector.collect() for sample in family.samples
    }
    start_time = expected["process_start_time_seconds"]
    assert values["process_start_time_seconds"] == pytest.approx(start_time, abs=2)
    rss = expected["process_resident_memory_bytes"]
    assert values["process_resident_memory_bytes"] == pytest.approx(rss, rel=0.2)


def test_collector_exports_metrics_to_application_registry() -> None:
    telemetry = MemberMetricGroups()
    telemetry.mvcc.puts.value += 4
    telemetry.disk.wal_fsync.observe(0.003)
    telemetry.cluster.version.set_function(lambda: {("3.7",): 1})
    registry = prometheus_client.CollectorRegistry()
    registry.register(PrometheusCollector(telemetry.registry))
    assert registry.get_sample_value("etcd_mvcc_put_total") == 4
    assert registry.get_sample_value("etcd_cluster_version", {"cluster_version": "3.7"}) == 1
    fsync = "etcd_disk_wal_fsync_duration_seconds"
    assert registry.get_sample_value(f"{fsync}_bucket", {"le": "0.004"}) == 1
    assert registry.get_sample_value(f"{fsync}_bucket", {"le": "0.002"}) == 0
    assert registry.get_sample_value(f"{fsync}_count") == 1
