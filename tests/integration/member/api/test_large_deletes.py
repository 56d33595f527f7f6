"""Tests deletes and revocations that span many iterations of the event loop."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import async_test, run_embedded_member, to_grpc_status, txn_op
from harness.grpc_client import DELETE_RANGE, LEASE_GRANT, LEASE_REVOKE, RANGE, TXN
from kvorum._common.types import LeaseID
from kvorum._member.mvcc import store
from kvorum._member.mvcc.index import layered_index
from kvorum._member.server.kv.request_limits import TxnReadsTooMuchError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

pytestmark = [pytest.mark.interpreted_only, pytest.mark.realtime]

KEY_COUNT = 100
LEASE = 5
PREFIX: dict[str, Any] = {"key": b"k", "range_end": b"l"}
DELETIONS = {
    "range": (DELETE_RANGE, PREFIX),
    "txn": (TXN, {"success": [txn_op("put", key=b"a"), txn_op("delete_range", **PREFIX)]}),
    "lease": (LEASE_REVOKE, {"ID": LEASE}),
}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layered_index, "KEYS_PER_PAGE", 10)
    monkeypatch.setattr(layered_index, "KEYS_PER_RUN", 25)
    monkeypatch.setattr(store, "KEYS_PER_PAGE", 10)


@contextmanager
def pause_halfway(member: Member) -> Iterator[None]:
    """Let no delete get further than half of the keys, unless it must be completed at once."""
    applier, index = member.server.consensus.applier, member.server.state.store.index
    run_steps = applier._run_steps

    def run_one_step(steps: Any, deadline: float) -> Any:
        if deadline != inf and index.count(b"k", b"l") <= KEY_COUNT // 2:
            applier._open_steps = steps
            return None
        return run_steps(steps, inf if deadline == inf else 0.0)

    with patch.object(applier, "_run_steps", run_one_step):
        yield


@asynccontextmanager
async def delete_half(member: Member, client: Any, kind: str) -> AsyncIterator[asyncio.Future[Any]]:
    await client.call(LEASE_GRANT, ID=LEASE, TTL=600)
    puts = [txn_op("put", key=b"k%03d" % number, lease=LEASE) for number in range(KEY_COUNT)]
    await client.call(TXN, success=puts)
    await member.server.state.backend.commit()
    method, fields = DELETIONS[kind]
    with pause_halfway(member):
        deletion = asyncio.ensure_future(client.call(method, **fields))
        index = member.server.state.store.index
        await poll_until(lambda: index.count(b"k", b"l") == KEY_COUNT // 2)
        yield deletion


@pytest.mark.parametrize("kind", DELETIONS)
@async_test
async def test_nobody_sees_part_of_revision(tmp_path: Path, kind: str) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        state = member.server.state
        async with delete_half(member, client, kind) as deletion:
            waiting = asyncio.gather(
                client.put(b"later"),
                client.call(RANGE, **PREFIX),
                state.backend.commit(),
                state.store.index_manager.flush(),
            )
            commit_count = state.backend.commit_count
            for fields in ({}, {"limit": 1}, {"count_only": True}, {"sort_order": 2, "limit": 1}):
                response = await client.call(RANGE, serializable=True, **PREFIX, **fields)
                assert (response.count, response.header.revision) == (KEY_COUNT, 2)
            for key, count in ((b"k000", 1), (b"k049", 1), (b"a", 0)):
                assert (await client.call(RANGE, key=key, serializable=True)).count == count
            exists = pb.Compare(key=b"k000", range_end=b"k050", result=pb.Compare.GREATER)
            assert (await client.call(TXN, compare=[exists])).succeeded
            assert state.backend.commit_count == commit_count
            assert not deletion.done()
        assert (await deletion).header.revision == 3
        put_revision, read, *_ = await waiting
        assert (put_revision, read.count) == (4, 0)
        assert (await client.call(RANGE, revision=2, **PREFIX)).count == KEY_COUNT


@pytest.mark.parametrize("kind", DELETIONS)
@async_test
async def test_delete_is_completed_after_crash_or_stop(tmp_path: Path, kind: str) -> None:
    stopped, crashed = tmp_path / "stopped", tmp_path / "crashed"
    stopped.mkdir()
    async with run_embedded_member(stopped) as (member, client):
        async with delete_half(member, client, kind) as deletion:
            member.server.state.backend.commit_soon()
            await client.call(RANGE, key=b"k", serializable=True)
            shutil.copytree(stopped, crashed)
            await member.stop()
        await asyncio.gather(deletion, return_exceptions=True)
    checksums = set()
    for directory in (stopped, crashed):
        async with run_embedded_member(directory) as (member, client):
            response = await client.call(RANGE, **PREFIX)
            assert (response.count, response.header.revision) == (0, 3)
            assert member.server.state.lessor.has_lease(LEASE) == (kind != "lease")
            checksums.add(member.server.repair.checkpoints.latest.records_checksum)
    assert len(checksums) == 1


@pytest.mark.parametrize("kind", DELETIONS)
@async_test
async def test_only_leases_that_are_not_ending_are_renewed(tmp_path: Path, kind: str) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        leases = member.server.leases
        await client.call(LEASE_GRANT, ID=6, TTL=60)
        async with delete_half(member, client, kind) as deletion:
            renewal = leases.renew(LeaseID(LEASE))
            listing = pb.LeaseTimeToLiveResponse(ID=LEASE, TTL=1)
            listed = asyncio.ensure_future(leases.add_attached_keys(listing))
            assert await leases.renew(LeaseID(6)) == 60
            assert renewal.done() == (kind != "lease")
        await asyncio.gather(deletion, listed)
        assert await renewal == (0 if kind == "lease" else 600)
        assert (list(listing.keys), listing.TTL) == ([], -1 if kind == "lease" else 1)


@async_test
async def test_lease_from_before_restart_deletes_all_its_keys(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(LEASE_GRANT, ID=LEASE, TTL=600)
        puts = [txn_op("put", key=b"k%03d" % number, lease=LEASE) for number in range(KEY_COUNT)]
        await client.call(TXN, success=puts)
        await member.server.state.store.index_manager.flush()
    async with run_embedded_member(tmp_path) as (_, client):
        await client.call(TXN, success=[puts[0], txn_op("put", key=b"k050")])
        await client.call(LEASE_REVOKE, ID=LEASE)
        assert [kv.key for kv in (await client.call(RANGE, **PREFIX)).kvs] == [b"k050"]


@async_test
async def test_keys_of_large_lease_are_listed_at_one_revision(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        store, keys = member.server.state.store, [b"k%04d" % number for number in range(2000)]
        await client.call(LEASE_GRANT, ID=LEASE, TTL=600)
        for start in range(0, len(keys), 100):
            batch = keys[start : start + 100]
            await client.call(TXN, success=[txn_op("put", key=key, lease=LEASE) for key in batch])
            if start == 1500:
                await store.index_manager.flush()
        listing = pb.LeaseTimeToLiveResponse(ID=LEASE, TTL=1)
        listed = asyncio.ensure_future(member.server.leases.add_attached_keys(listing))
        await asyncio.sleep(0)
        # Not through the log, because the listing could be done before the disk has synced.
        for i in (0, 1599, 1999):
            store.put(keys[i], b"", LeaseID(0))
        store.put(b"z", b"", LeaseID(LEASE))
        assert not listed.done()
        await asyncio.gather(listed, store.index_manager.flush())
        assert list(listing.keys) == keys


@async_test
async def test_compare_that_reads_too_much_never_enters_log(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, max_txn_read_bytes=15_000) as (member, client):
        compare = pb.Compare(target=pb.Compare.VALUE, result=pb.Compare.NOT_EQUAL, **PREFIX)
        await client.put(b"k1", bytes(10_000))
        assert (
            await client.call(TXN, compare=[compare], success=[txn_op("put", key=b"a")])
        ).succeeded
        await client.put(b"k2", bytes(10_000))
        applied = member.server.consensus.applier.index
        for ops in ([], [txn_op("put", key=b"a")]):
            error = await client.expect_error(TXN, compare=[compare], success=ops)
            assert error == to_grpc_status(TxnReadsTooMuchError)
        assert member.server.consensus.applier.index == applied
