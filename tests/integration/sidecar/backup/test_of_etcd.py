"""Backups beside a real etcd: by its snapshots and a watch."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.client.methods import TIME_TO_LIVE
from kvorum.client.settings import Settings
from kvorum.commands.tools.ctl.streams import ClusterConnections
from kvorum.common.net.urls import parse_url
from kvorum.member.mvcc.revision import main_of
from kvorum.sidecar.backup import client as module
from kvorum.sidecar.backup import taking
from kvorum.sidecar.backup.client import ClientSource
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.taking import BackupPlan, Backups, TimelineEnd
from tests.harness.embedded import Client, story
from tests.harness.loops import until
from tests.harness.member import QUICK, Member, MemberFactory
from tests.harness.rpc import COMPACT, LEASE_GRANT
from tests.integration.sidecar.backup.kept import Kept
from tests.integration.sidecar.backup.writing import Writer, check


@pytest.fixture
def etcd(new_etcd: Path, members: MemberFactory) -> Member:
    return members(new_etcd, flags=QUICK).start()


def client_of(etcd: Member) -> Client:
    config: Any = SimpleNamespace(listen_client_urls=[SimpleNamespace(port=etcd.client_port)])
    return Client(config)


@asynccontextmanager
async def source_of(etcd: Member) -> AsyncIterator[ClientSource]:
    link = ClusterConnections(Settings((parse_url(f"http://{etcd.endpoint}"),)))
    source = await ClientSource.open(link.transport, link.view, time.time)
    try:
        yield source
    finally:
        source.rest()
        await link.transport.close()


@asynccontextmanager
async def backing_up(etcd: Member, kept: Kept) -> AsyncIterator[Backups]:
    """What `kvorumctl backup run` does."""
    async with source_of(etcd) as source:
        folder = kept.work / "waiting"
        backups = Backups(source, kept.archive, BackupPlan(), folder=folder, unix_time=time.time)
        running = asyncio.create_task(backups.run())
        try:
            yield backups
        finally:
            running.cancel()
            await asyncio.wait((running,))


async def until_saved(backups: Backups) -> None:
    now = time.time()
    await until(lambda: backups.state.newest > now and backups.state.full)


@story
async def test_every_revision_of_an_etcd(
    etcd: Member, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(taking, "EVERY", 0.05)
    kept, writer = Kept(tmp_path), Writer()
    client = client_of(etcd)
    await writer.write(client, 5)
    async with backing_up(etcd, kept) as backups:
        await until_saved(backups)
        first = writer.last
        held = (await client.call(LEASE_GRANT, TTL=500)).ID
        await writer.write(client, 30, lease=held)
        await until_saved(backups)
        await until(lambda: backups.state.tested or backups.state.damage)
        assert not backups.state.damage
    # Whoever goes on finds the end of the archive, and that etcd still has what came since.
    await writer.write(client, 10)
    async with backing_up(etcd, kept) as backups:
        await until_saved(backups)
    assert len({backup.timeline for backup in await kept.listed()}) == 1
    later = [revision for revision in writer.seen if revision >= first]
    await check(kept, writer, *random.sample(later, 9), writer.last)
    assert (await kept.found())[2] == [held.to_bytes(8, "big")]
    # A compaction leaves a gap, and a new timeline.
    await writer.write(client, 5)
    await client.call(COMPACT, revision=writer.last)
    await writer.write(client, 5)
    async with backing_up(etcd, kept) as backups:
        await until_saved(backups)
    assert len({backup.timeline for backup in await kept.listed()}) == 2
    await check(kept, writer, writer.last)
    await client.close()


@pytest.mark.parametrize(
    ("bounds", "delay_seconds"),
    [({"PRESSING": 300_000, "MAX_PENDING": 400_000}, 0), ({"PATIENCE": 5.0}, 0.5)],
)
@story
async def test_much_to_catch_up(
    etcd: Member, monkeypatch: pytest.MonkeyPatch, bounds: dict[str, Any], delay_seconds: float
) -> None:
    """More than fits into memory, or than arrives within one timeout. etcd sends 1,000 revisions
    per response. A delay makes their total exceed the timeout, whatever the speed of etcd."""
    read = module.Changes.read

    async def delayed_read(changes: Any) -> Any:
        await asyncio.sleep(delay_seconds)
        return await read(changes)

    monkeypatch.setattr(module.Changes, "read", delayed_read)
    for name, value in bounds.items():
        monkeypatch.setattr(module, name, value)
    client = client_of(etcd)
    async with source_of(etcd) as source:
        await source.follow(None)
        taken = await source.take()
        source.rest()
        count = 15_000
        for _ in range(count // 500):
            await asyncio.gather(*(client.put(b"k", bytes(50)) for _ in range(500)))
        await source.follow(TimelineEnd(taken.last, taken.mark))
        found = [await source.take()]
        while found[-1].more:
            found.append(await source.take())
    revisions = [main_of(item[0]) for one in found for items in one.items for item in items]
    assert revisions == list(range(taken.last + 1, taken.last + 1 + count))
    await client.close()


@story
async def test_leases_of_changes_that_are_taken_again(
    etcd: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without its lease, a key that is restored would stay for ever."""
    client = client_of(etcd)
    async with source_of(etcd) as source:
        await source.follow(None)
        before = await source.take()
        held = (await client.call(LEASE_GRANT, TTL=500)).ID
        await client.put(b"a", b"b", lease=held)

        ask = source._ask

        async def fail(method: Any, request: Any) -> Any:
            if method is TIME_TO_LIVE:
                raise BackupError("no answer")
            return await ask(method, request)

        with monkeypatch.context() as patched:
            patched.setattr(source, "_ask", fail)
            with pytest.raises(BackupError, match="no answer"):
                await source.take()
        for _ in range(2):  # what was taken may also be lost on its way to the disk
            await source.follow(TimelineEnd(before.last, before.mark))
            assert [lease.id for lease in (await source.take()).leases] == [held]
    await client.close()
