"""Clients that send too much."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import (
    format_percent,
    format_prefix,
    format_traffic_bytes,
)
from kvorum._operations.sidecar.insight.rules.member_outliers import (
    BUSY_CPU_FRACTION,
    OUTLIER_FACTOR,
)
from kvorum._wire.pb import insightpb as pb

FLOOD_TRAFFIC_FRACTION: Final = 0.5
"""Share of all requests or bytes."""
FLOOD_CALLS_PER_SECOND: Final = 500
"""Requests per second. Fewer are never a problem."""
FLOOD_BYTES_PER_SECOND: Final = 20e6
"""Bytes per second."""
FLOOD_SNAPSHOTS_PER_SECOND: Final = 0.5
"""Fewer are taken for a backup, which sends many bytes for minutes if the store is large."""
READ_LOOP_THRESHOLDS: Final = (5, 5e6)
"""Requests and bytes per second that are too many together. On a busy machine, a loop that reads
large values stays below `FLOOD_BYTES_PER_SECOND`. A single large response, such as a snapshot, is
not a loop."""


def check_flooding_clients(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report clients that cause most of the requests or most of the bytes, if they send far more
    than before, or a member is overloaded."""
    if cluster.traffic is None:
        return
    for sender in list_heavy_senders(cluster.traffic):
        if _has_traffic_spike(cluster, sender) or _is_any_member_cpu_bound(cluster):
            yield _make_flood_finding(sender, cluster.traffic.all)


def list_heavy_senders(traffic: pb.TrafficResponse) -> Iterator[pb.Load]:
    """Yield the clients that cause most of the requests or most of the bytes, and many of them."""
    total = traffic.all
    snapshots = sum(load.calls for load in traffic.methods if load.method == "Snapshot")
    for sender in traffic.senders:
        has_many_calls = sender.calls >= max(
            FLOOD_CALLS_PER_SECOND, FLOOD_TRAFFIC_FRACTION * total.calls
        )
        is_loop = sender.calls >= READ_LOOP_THRESHOLDS[0]
        min_bytes = READ_LOOP_THRESHOLDS[1] if is_loop else FLOOD_BYTES_PER_SECOND
        has_many_bytes = sender.bytes >= max(min_bytes, FLOOD_TRAFFIC_FRACTION * total.bytes)
        is_backup = sender.method == "Snapshot" and snapshots < FLOOD_SNAPSHOTS_PER_SECOND
        if has_many_calls or (has_many_bytes and not is_backup):
            yield sender


def _make_flood_finding(sender: pb.Load, total: pb.Load) -> pb.Finding:
    share = sender.bytes / total.bytes if total.bytes else 0.0
    prefix = format_prefix(sender.prefix)
    location = f" under {prefix}" if prefix else ""
    advice = " Consider a watch." if sender.method == "Range" else ""
    name = f"User {sender.user}" if sender.user else sender.address or "A client"
    return pb.Finding(
        severity=pb.WARNING,
        fault=f"{name} is flooding the cluster.",
        figures=f"{sender.address or 'It'} sends {sender.calls:,.0f} requests/s{location}"
        f" ({format_traffic_bytes(sender.bytes)}/s, {format_percent(share)} of traffic).{advice}",
        link=f"#/traffic?user={sender.user}" if sender.user else "#/traffic",
        user=sender.user,
        address=sender.address,
        prefix=sender.prefix,
    )


def _has_traffic_spike(cluster: ClusterState, sender: pb.Load) -> bool:
    """Whether a client sends far more than in the last hour."""
    if cluster.baseline_traffic is None:
        return False
    key = (sender.user, sender.address)
    baseline = [
        load for load in cluster.baseline_traffic.senders if (load.user, load.address) == key
    ]
    if not baseline:
        return True
    return (
        sender.calls >= OUTLIER_FACTOR * baseline[0].calls
        or sender.bytes >= OUTLIER_FACTOR * baseline[0].bytes > 0
    )


def _is_any_member_cpu_bound(cluster: ClusterState) -> bool:
    return any(member.cpu >= BUSY_CPU_FRACTION for member in cluster.responsive_members)
