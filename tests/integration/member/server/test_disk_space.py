"""Tests that neither the index nor the log of a running member can fill its disk."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import (
    async_test,
    make_member_config,
    run_embedded_member,
    run_member_with_config,
    txn_op,
)
from harness.grpc_client import LEASE_GRANT, PUT, STATUS, TXN
from kvorum._member.server import server as server_module
from kvorum._member.server.maintenance import index_flush
from kvorum._member.server.snapshots import snapshotter
from kvorum._wire.http2.core import RpcError

pytestmark = pytest.mark.realtime

QUOTA_BYTES = 4 << 20


@async_test
@pytest.mark.slow
@pytest.mark.interpreted_only
async def test_large_index_reduces_quota_until_the_disk_has_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SimpleNamespace(f_bavail=0, f_frsize=1, f_blocks=1 << 40)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    monkeypatch.setattr(index_flush, "FLUSH_THRESHOLD_CHANGES", 1000)
    monkeypatch.setattr(server_module, "INDEX_SPACE_INTERVAL_SECONDS", 0.01)
    async with run_embedded_member(tmp_path, quota_backend_bytes=QUOTA_BYTES) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=1000)

        async def write_small_keys_until_refused() -> None:
            while True:
                puts = [txn_op("put", key=os.urandom(100), lease=7) for _ in range(128)]
                await client.call(TXN, success=puts)
                await poll_until(lambda: member.server.state.store.index.unflushed_changes < 1000)

        with pytest.raises(RpcError, match="database space exceeded"):
            await write_small_keys_until_refused()
        status = await client.call(STATUS)
        assert max(status.dbSize, status.dbSizeQuota) < 0.8 * QUOTA_BYTES
        disk.f_bavail = 1 << 39
        await poll_until(lambda: member.server.state.quota.limit == QUOTA_BYTES)


@async_test
@pytest.mark.interpreted_only
async def test_few_large_requests_are_enough_to_purge_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshotter, "MAX_LOG_BYTES", 450_000)
    monkeypatch.setattr(server_module, "PURGE_INTERVAL_SECONDS", 1e6)
    monkeypatch.setattr(server_module, "URGENT_PURGE_INTERVAL_SECONDS", 0.01)
    config = replace(make_member_config(tmp_path), wal_segment_bytes=100_000)
    async with run_member_with_config(config) as (member, client):
        snapshots = member.server.maintenance.snapshots
        for number in range(8):
            assert number > 2 or snapshots.last_snapshot_index <= 1
            await client.call(PUT, key=b"key", value=bytes(100_000))
        first_segment = snapshots.wal.directory / f"{0:016x}-{0:016x}.wal"
        await poll_until(lambda: not first_segment.exists())
