"""A mixed workload updates every metric, apart from the exceptions listed here."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest

from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    read_stream_message,
    run_embedded_member,
    to_grpc_status,
    wait_for_stream_end,
)
from harness.grpc_client import (
    ALARM,
    COMPACT,
    DEFRAGMENT,
    DELETE_RANGE,
    HASH,
    HASH_KV,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_REVOKE,
    MEMBER_ADD,
    MEMBER_PROMOTE,
    RANGE,
    ROLE_ADD,
    TXN,
    WATCH_PATH,
)
from harness.grpc_streams import open_server_stream
from harness.polling import HANG_SECONDS
from kvorum._common import errors
from kvorum._common.metrics.types import Histogram
from kvorum._member.peer.http_client import HttpClient
from kvorum._wire.http2.core import RpcError
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member, ServerConfig

PROXY_ONLY: Final = "only `kvorum grpc-proxy` counts this"
BBOLT_ONLY: Final = "a bbolt commit phase with no LMDB equivalent"
V2_STORE_ONLY: Final = "the v2 store is no longer used, even in etcd"
ALWAYS_ZERO: Final = {
    "etcd_debugging_disk_backend_commit_rebalance_duration_seconds": BBOLT_ONLY,
    "etcd_debugging_disk_backend_commit_spill_duration_seconds": BBOLT_ONLY,
    "etcd_debugging_disk_backend_commit_write_duration_seconds": BBOLT_ONLY,
    "etcd_debugging_mvcc_pending_events_total": "events are not queued for slow watchers",
    "etcd_debugging_store_expires_total": V2_STORE_ONLY,
    "etcd_debugging_store_reads_failed_total": V2_STORE_ONLY,
    "etcd_debugging_store_reads_total": V2_STORE_ONLY,
    "etcd_debugging_store_watch_requests_total": V2_STORE_ONLY,
    "etcd_debugging_store_watchers": V2_STORE_ONLY,
    "etcd_debugging_store_writes_failed_total": V2_STORE_ONLY,
    "etcd_debugging_store_writes_total": V2_STORE_ONLY,
    "etcd_grpc_proxy_cache_hits_total": PROXY_ONLY,
    "etcd_grpc_proxy_cache_keys_total": PROXY_ONLY,
    "etcd_grpc_proxy_cache_misses_total": PROXY_ONLY,
    "etcd_grpc_proxy_events_coalescing_total": PROXY_ONLY,
    "etcd_grpc_proxy_watchers_coalescing_total": PROXY_ONLY,
}
"""Metrics that are zero under any workload, with the reason for each."""

TRANSIENT: Final = "returns to 0 within a few event loop iterations"
REQUIRES_FAULT: Final = "requires a failure, which other tests cover"
MAY_BE_ZERO: Final = {
    "kvorum_wal_disk_free_bytes": "the log is not on a separate disk",
    "kvorum_certificate_expiry_timestamp_seconds": "this test does not use TLS",
    "kvorum_event_loop_major_faults_total": "the page cache may have every page",
    "kvorum_memory_budget_evictions_total": REQUIRES_FAULT,
    "kvorum_memory_budget_refusals_total": REQUIRES_FAULT,
    "etcd_debugging_mvcc_slow_watcher_total": TRANSIENT,
    "etcd_disk_defrag_inflight": TRANSIENT,
    "etcd_mvcc_db_open_read_transactions": TRANSIENT,
    "etcd_network_disconnected_peers_total": REQUIRES_FAULT,
    "etcd_network_peer_received_failures_total": REQUIRES_FAULT,
    "etcd_network_peer_sent_failures_total": REQUIRES_FAULT,
    "etcd_network_snapshot_receive_failures": REQUIRES_FAULT,
    "etcd_network_snapshot_receive_inflights_total": TRANSIENT,
    "kvorum_damaged_records_repaired_total": REQUIRES_FAULT,
    "kvorum_operation_progress_ratio": TRANSIENT,
    "kvorum_server_failures_total": REQUIRES_FAULT,
    "etcd_network_snapshot_send_failures": REQUIRES_FAULT,
    "etcd_network_snapshot_send_inflights_total": TRANSIENT,
    "etcd_server_heartbeat_send_failures_total": REQUIRES_FAULT,
    "etcd_server_proposals_failed_total": REQUIRES_FAULT,
    "etcd_server_proposals_pending": TRANSIENT,
    "etcd_server_read_indexes_failed_total": REQUIRES_FAULT,
    "etcd_server_slow_read_indexes_total": REQUIRES_FAULT,
    "etcd_server_snapshot_apply_in_progress_total": TRANSIENT,
}
"""Metrics that may remain zero under this workload, with the reason for each."""


def find_nonzero_metrics(members: Iterable[Member]) -> set[str]:
    """Return the names of the metrics that are nonzero on at least one member."""
    nonzero = set()
    for member in members:
        for family in member.telemetry.registry:
            family.refresh()
            for _, child in family.children():
                if child.count if isinstance(child, Histogram) else child.read():
                    nonzero.add(family.name)
    return nonzero


@pytest.mark.slow
@async_test
async def test_mixed_workload_updates_every_metric(tmp_path: Path) -> None:
    settings: dict[str, Any] = {
        "snapshot_count": 50,
        "snapshot_catchup_entries": 10,
        "heartbeat_interval": 20,
        "election_timeout": 200,
        "warning_apply_duration": 1e-9,
        "metrics": "extensive",
    }
    async with run_embedded_member(tmp_path / "m", **settings) as (member, client):
        members = [member]
        await exercise_kv(client)
        await exercise_leases(client)
        await exercise_maintenance(client)
        await exercise_watches(client)
        nonzero = await exercise_health_checks(client, member)
        learner_config = make_member_config(tmp_path / "late", name="late", **settings)
        async with add_and_promote_learner(client, members, nonzero, learner_config):
            declared = {family.name for family in member.telemetry.registry}
            # Some metrics change later, when a lease expires or a peer is probed.
            with suppress(TimeoutError):
                async with asyncio.timeout(HANG_SECONDS):
                    while not declared <= nonzero | ALWAYS_ZERO.keys() | MAY_BE_ZERO.keys():
                        await asyncio.sleep(0.01)
                        nonzero |= find_nonzero_metrics(members)
    assert declared - nonzero - MAY_BE_ZERO.keys() == ALWAYS_ZERO.keys()


async def exercise_kv(client: MemberClient) -> None:
    for number in range(100):
        await client.put(b"k%d" % number, b"v")
    await client.call(RANGE, key=b"k", serializable=True)
    await client.call(RANGE, key=b"k")
    await client.call(DELETE_RANGE, key=b"k1")
    operations = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"a", b"b")]
    await client.call(TXN, success=operations)


async def exercise_leases(client: MemberClient) -> None:
    for lease in (1, 2):
        await client.call(LEASE_GRANT, ID=lease, TTL=1)
    stream = await client.open_stream(KEEP_ALIVE_PATH)
    await stream.send(pb.LeaseKeepAliveRequest(ID=1).SerializeToString())
    await read_stream_message(stream, pb.LeaseKeepAliveResponse)
    await client.call(LEASE_REVOKE, ID=1)
    await stream.send(b"\xff")
    await wait_for_stream_end(stream)


async def exercise_maintenance(client: MemberClient) -> None:
    revision = (await client.call(RANGE, key=b"k")).header.revision
    await client.call(HASH)
    await client.call(HASH_KV, revision=revision)
    await client.call(COMPACT, revision=revision, physical=True)
    await client.call(DEFRAGMENT)
    await wait_for_stream_end(
        await open_server_stream(client, "/etcdserverpb.Maintenance/Snapshot", b"")
    )
    await client.call(ROLE_ADD, name="reader")


async def exercise_watches(client: MemberClient) -> None:
    stream = await client.open_stream(WATCH_PATH)
    create = pb.WatchCreateRequest(key=b"k", progress_notify=True)
    await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
    await read_stream_message(stream, pb.WatchResponse)
    await client.put(b"k")
    assert (await read_stream_message(stream, pb.WatchResponse)).events


async def exercise_health_checks(client: MemberClient, member: Member) -> set[str]:
    """Check health with and without a NOSPACE alarm.

    Return the metrics that were nonzero while the alarm was active.
    """
    await get_http_paths(member, "/health", "/livez", "/readyz")
    alarm = {"alarm": pb.NOSPACE, "memberID": member.server.id}
    await client.call(ALARM, action=pb.AlarmRequest.ACTIVATE, **alarm)
    await get_http_paths(member, "/health")
    nonzero = find_nonzero_metrics((member,))
    await client.call(ALARM, action=pb.AlarmRequest.DEACTIVATE, **alarm)
    return nonzero


async def get_http_paths(member: Member, *paths: str) -> None:
    http = HttpClient(Dialer(None))
    for path in paths:
        await http.request("GET", member.client_url, path, timeout=HANG_SECONDS)
    await http.close()


@asynccontextmanager
async def add_and_promote_learner(
    client: MemberClient, members: list[Member], nonzero: set[str], config: ServerConfig
) -> AsyncIterator[None]:
    """Add a learner and then promote it. The log has been compacted, so the learner has to catch up
    from a snapshot."""
    first_config = members[0].config
    existing_cluster = f"{first_config.name}={first_config.initial_advertise_peer_urls[0]}"
    url = str(config.initial_advertise_peer_urls[0])
    added = await client.call(MEMBER_ADD, peerURLs=[url], isLearner=True)
    assert await client.expect_error(MEMBER_PROMOTE, ID=added.member.ID) == to_grpc_status(
        errors.LearnerNotReady
    )
    config = replace(
        config, initial_cluster=f"{existing_cluster},late={url}", initial_cluster_state="existing"
    )
    async with Member(config) as learner:
        members.append(learner)
        while "etcd_server_is_learner" not in nonzero:
            await asyncio.sleep(0.001)
            nonzero |= find_nonzero_metrics(members)
        while True:
            try:
                await client.call(MEMBER_PROMOTE, ID=added.member.ID)
                break
            except RpcError:
                await asyncio.sleep(0.01)
        await client.put(b"k")
        yield
        members.remove(learner)
