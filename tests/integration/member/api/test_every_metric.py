"""Work of every kind moves every metric, but for those that have a reason not to."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest

from kvorum.common import errors
from kvorum.common.h2.core import RpcError
from kvorum.common.instruments import Histogram
from kvorum.common.net.dialer import Dialer
from kvorum.common.pb import etcdserverpb as pb
from kvorum.embed import Member, ServerConfig
from kvorum.member.peer.http_client import HttpClient
from tests.harness.channels import CALL_SECONDS
from tests.harness.embedded import Client, config_of, ending, read, serving, status, story
from tests.harness.rpc import (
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
from tests.harness.streams import server_stream

NO_PROXY: Final = "only `kvorum grpc-proxy` counts this"
BBOLT: Final = "a phase of bbolt's commits, LMDB has none such"
V2: Final = "nothing uses etcd's v2 store any more, in etcd neither"
NEVER: Final = {
    "etcd_debugging_disk_backend_commit_rebalance_duration_seconds": BBOLT,
    "etcd_debugging_disk_backend_commit_spill_duration_seconds": BBOLT,
    "etcd_debugging_disk_backend_commit_write_duration_seconds": BBOLT,
    "etcd_debugging_mvcc_pending_events_total": "no event waits: a watch that is behind reads them",
    "etcd_debugging_store_expires_total": V2,
    "etcd_debugging_store_reads_failed_total": V2,
    "etcd_debugging_store_reads_total": V2,
    "etcd_debugging_store_watch_requests_total": V2,
    "etcd_debugging_store_watchers": V2,
    "etcd_debugging_store_writes_failed_total": V2,
    "etcd_debugging_store_writes_total": V2,
    "etcd_grpc_proxy_cache_hits_total": NO_PROXY,
    "etcd_grpc_proxy_cache_keys_total": NO_PROXY,
    "etcd_grpc_proxy_cache_misses_total": NO_PROXY,
    "etcd_grpc_proxy_events_coalescing_total": NO_PROXY,
    "etcd_grpc_proxy_watchers_coalescing_total": NO_PROXY,
}
"""What no work can move, and why."""

PASSING: Final = "0 again in the same turn, or a few later"
TROUBLE: Final = "something has to fail, which tests of their own see to"
SELDOM: Final = {
    "kvorum_certificate_expiry_timestamp_seconds": "there is no TLS here",
    "kvorum_memory_budget_evictions_total": TROUBLE,
    "kvorum_memory_budget_refusals_total": TROUBLE,
    "etcd_debugging_mvcc_slow_watcher_total": PASSING,
    "etcd_disk_defrag_inflight": PASSING,
    "etcd_mvcc_db_open_read_transactions": PASSING,
    "etcd_network_disconnected_peers_total": TROUBLE,
    "etcd_network_peer_received_failures_total": TROUBLE,
    "etcd_network_peer_sent_failures_total": TROUBLE,
    "etcd_network_snapshot_receive_failures": TROUBLE,
    "etcd_network_snapshot_receive_inflights_total": PASSING,
    "kvorum_damaged_records_repaired_total": TROUBLE,
    "kvorum_server_failures_total": TROUBLE,
    "etcd_network_snapshot_send_failures": TROUBLE,
    "etcd_network_snapshot_send_inflights_total": PASSING,
    "etcd_server_heartbeat_send_failures_total": TROUBLE,
    "etcd_server_proposals_failed_total": TROUBLE,
    "etcd_server_proposals_pending": PASSING,
    "etcd_server_read_indexes_failed_total": TROUBLE,
    "etcd_server_slow_read_indexes_total": TROUBLE,
    "etcd_server_snapshot_apply_in_progress_total": PASSING,
}
"""What this work moves by chance, if at all."""


def moved(members: Iterable[Member]) -> set[str]:
    """The metrics that are not 0 at some member."""
    found = set()
    for member in members:
        for family in member.telemetry.registry:
            family.refresh()
            for _, child in family.children():
                if child.count if isinstance(child, Histogram) else child.read():
                    found.add(family.name)
    return found


@pytest.mark.slow
@story
async def test_every_metric_is_moved_by_some_work(tmp_path: Path) -> None:
    settings: dict[str, Any] = {
        "snapshot_count": 50,
        "snapshot_catchup_entries": 10,
        "heartbeat_interval": 20,
        "election_timeout": 200,
        "warning_apply_duration": 1e-9,
        "metrics": "extensive",
    }
    async with serving(tmp_path / "m", **settings) as (member, client):
        found: set[str] = set()
        members = [member]
        looking = asyncio.create_task(look(members, found))
        await keys(client)
        await leases(client)
        await maintenance(client)
        await watches(client)
        found |= await health(client, member)
        late = config_of(tmp_path / "late", name="late", **settings)
        async with joined(client, members, found, late):
            declared = {family.name for family in member.telemetry.registry}
            # Some take their time: a lease ends, a peer is asked how far it is.
            with suppress(TimeoutError):
                async with asyncio.timeout(15):
                    while not declared <= found | NEVER.keys() | SELDOM.keys():  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
        looking.cancel()
    assert declared - found - SELDOM.keys() == NEVER.keys()


async def look(members: list[Member], found: set[str]) -> None:
    """Gather the metrics that are moved, some of which soon go back to 0."""
    while True:
        found |= moved(members)
        await asyncio.sleep(0.01)


async def keys(client: Client) -> None:
    for number in range(100):
        await client.put(b"k%d" % number, b"v")
    await client.call(RANGE, key=b"k", serializable=True)
    await client.call(RANGE, key=b"k")
    await client.call(DELETE_RANGE, key=b"k1")
    operations = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"a", b"b")]
    await client.call(TXN, success=operations)


async def leases(client: Client) -> None:
    for lease in (1, 2):
        await client.call(LEASE_GRANT, ID=lease, TTL=1)
    stream = await client.stream(KEEP_ALIVE_PATH)
    await stream.send(pb.LeaseKeepAliveRequest(ID=1).SerializeToString())
    await read(stream, pb.LeaseKeepAliveResponse)
    await client.call(LEASE_REVOKE, ID=1)
    await stream.send(b"\xff")
    await ending(stream)


async def maintenance(client: Client) -> None:
    revision = (await client.call(RANGE, key=b"k")).header.revision
    await client.call(HASH)
    await client.call(HASH_KV, revision=revision)
    await client.call(COMPACT, revision=revision, physical=True)
    await client.call(DEFRAGMENT)
    await ending(await server_stream(client, "/etcdserverpb.Maintenance/Snapshot", b""))
    await client.call(ROLE_ADD, name="reader")


async def watches(client: Client) -> None:
    stream = await client.stream(WATCH_PATH)
    create = pb.WatchCreateRequest(key=b"k", progress_notify=True)
    await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
    await read(stream, pb.WatchResponse)
    await client.put(b"k")
    assert (await read(stream, pb.WatchResponse)).events


async def health(client: Client, member: Member) -> set[str]:
    """Well, and then without space. What is moved only while there is an alarm."""
    await fetch(member, "/health", "/livez", "/readyz")
    alarm = {"alarm": pb.NOSPACE, "memberID": member.server.id}
    await client.call(ALARM, action=pb.AlarmRequest.ACTIVATE, **alarm)
    await fetch(member, "/health")
    found = moved((member,))
    await client.call(ALARM, action=pb.AlarmRequest.DEACTIVATE, **alarm)
    return found


async def fetch(member: Member, *paths: str) -> None:
    http = HttpClient(Dialer(None))
    for path in paths:
        await http.request("GET", member.client_url, path, timeout=CALL_SECONDS)
    await http.close()


@asynccontextmanager
async def joined(
    client: Client, members: list[Member], found: set[str], config: ServerConfig
) -> AsyncIterator[None]:
    """A learner that gets the database, as the log begins too late, and is promoted."""
    first = members[0].config
    known = f"{first.name}={first.initial_advertise_peer_urls[0]}"
    url = str(config.initial_advertise_peer_urls[0])
    added = await client.call(MEMBER_ADD, peerURLs=[url], isLearner=True)
    assert await client.error(MEMBER_PROMOTE, ID=added.member.ID) == status(errors.LearnerNotReady)
    config = replace(
        config, initial_cluster=f"{known},late={url}", initial_cluster_state="existing"
    )
    async with Member(config) as late:
        members.append(late)
        while "etcd_server_is_learner" not in found:  # noqa: ASYNC110 - nobody is told
            await asyncio.sleep(0.001)
        while True:
            try:
                await client.call(MEMBER_PROMOTE, ID=added.member.ID)
                break
            except RpcError:
                await asyncio.sleep(0.01)
        await client.put(b"k")
        yield
        members.remove(late)
