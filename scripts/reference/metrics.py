"""The metrics of a member, grouped by the prefixes of their names."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from kvorum._common.metrics.definitions import AutopilotMetrics, BackupMetrics, MemberMetricGroups
from kvorum._common.metrics.types import MetricFamily
from kvorum._member.api.http.prometheus_exposition import MetricsHandler
from kvorum._member.api.http.queue_metrics import QueueMetrics
from scripts.reference.common import format_list, to_markdown

SECTIONS: Final = {
    "Server": ("etcd_server_", "etcd_cluster_", "etcd_debugging_"),
    "Keys and watches": ("etcd_mvcc_", "etcd_debugging_mvcc_", "etcd_debugging_server_watch_"),
    "Leases": ("etcd_debugging_lease_", "etcd_debugging_server_lease_"),
    "Disk": ("etcd_disk_", "etcd_snap_", "etcd_debugging_disk_", "etcd_debugging_snap_"),
    "Network": ("etcd_network_",),
    "gRPC calls": ("grpc_",),
    "Kvorum's own checks and limits": ("kvorum_",),
    "Backups": ("kvorum_backup_",),
    "Autopilot": ("kvorum_autopilot_",),
    "Queues": ("kvorum_queue_",),
    "Process": ("process_", "os_", "promhttp_"),
    "gRPC proxy": ("etcd_grpc_proxy_",),
    "v2 store": ("etcd_debugging_store_",),
}
"""A metric belongs to the section with the longest matching prefix."""
NOTES: Final = {
    "Backups": "Only the member that currently takes the [backups](../operations/backups.md)"
    " reports these.",
    "Autopilot": "Only members that run the [autopilot](../operations/monitoring.md#the-autopilot)"
    " report these.",
    "Queues": "Members report these at `/metrics/queues`, for Celery and `Queue`.",
    "gRPC proxy": "The [proxy](../operations/proxies.md) reports these at `/proxy/metrics`."
    " On a member, they are always 0.",
    "v2 store": "Kvorum has no v2 store, so these are 0 or absent.",
}


def render() -> Iterator[str]:
    families = sorted(_list_families(), key=lambda family: family.name)
    for section in SECTIONS:
        yield f"## {section}"
        if section in NOTES:
            yield NOTES[section]
        yield format_list(_describe(one) for one in families if _find_section(one.name) == section)


def _list_families() -> list[MetricFamily[Any]]:
    groups = MemberMetricGroups(extensive=True)
    BackupMetrics(groups.registry)
    AutopilotMetrics(groups.registry)
    QueueMetrics(groups.registry)
    return [family for registry in MetricsHandler(groups).registries for family in registry]


def _find_section(name: str) -> str:
    matches = [
        (len(prefix), section)
        for section, prefixes in SECTIONS.items()
        for prefix in prefixes
        if name.startswith(prefix)
    ]
    assert matches, f"add a prefix of {name} to SECTIONS"
    return max(matches)[1]


def _describe(family: MetricFamily[Any]) -> str:
    labels = "{" + ",".join(family.labels) + "}" if family.labels else ""
    return f"`{family.name}{labels}` ({family.kind}): {to_markdown(family.help)}"
