"""Whole members over real sockets: three in one process, and three processes of which one is
killed."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from tests.harness.cluster import leader_of, start_cluster
from tests.harness.embedded import story
from tests.harness.member import MemberFactory
from tests.harness.rpc import HASH_KV, MEMBER_LIST, PUT, RANGE, STATUS
from tests.harness.rpc import Client as RawClient
from tests.harness.trio import Trio, trio

ALL: dict[str, Any] = {"key": b"\0", "range_end": b"\0", "count_only": True}


async def check_same(three: Trio) -> None:
    await three.agree()
    servers = [member.server for member in three.members.values()]
    assert len({(await server.state.store.hash_kv())[0].hash for server in servers}) == 1


@story
async def test_three_members_in_one_program(tmp_path: Path) -> None:
    async with trio(tmp_path) as three:
        for name, client in three.clients.items():
            await client.put(name.encode(), b"v")
        for client in three.clients.values():
            assert (await client.call(RANGE, key=b"a", range_end=b"d")).count == 3
            assert len((await client.call(MEMBER_LIST)).members) == 3
        hashes = {(await c.call(HASH_KV)).hash for c in three.clients.values()}
        assert len(hashes) == 1
        leaders = {(await c.call(STATUS)).leader for c in three.clients.values()}
        assert leaders == {three.members[three.leader()].server.id}
        await check_same(three)


@story
async def test_one_after_the_other_is_stopped_and_started(tmp_path: Path) -> None:
    """Whoever leads hands over; nobody is ever without an answer for long."""
    async with trio(tmp_path) as three:
        for round_, name in enumerate("abc"):
            others = [n for n in "abc" if n != name]
            await three.stop(name)
            for other in others:
                await three.clients[other].put(b"k", b"%d" % round_)
            await three.start(name)
            assert (await three.clients[name].call(RANGE, key=b"k")).kvs[0].value == b"%d" % round_
        await check_same(three)


@story
async def test_a_database_goes_over_the_wire(tmp_path: Path) -> None:
    settings = {"snapshot_catchup_entries": 10, "backend_batch_interval": 0.005}
    async with trio(tmp_path, **settings) as three:
        await three.clients["a"].put(b"before")
        gone = next(name for name in "abc" if name != three.leader())
        await three.stop(gone)
        client = three.clients[three.leader()]
        for _ in range(3):
            await asyncio.gather(*(client.put(b"k%d" % i, b"x" * 1000) for i in range(200)))
        storage = three.members[three.leader()].server.upkeep.snapshots.storage
        while storage.first_index() < 300:
            await client.put(b"more")
        await three.start(gone)
        await check_same(three)
        assert (await three.clients[gone].call(RANGE, key=b"k7")).kvs[0].value == b"x" * 1000
        await three.clients[gone].put(b"after")
        await check_same(three)


def test_leaders_are_killed(members: MemberFactory, kvorum: Path) -> None:
    trio = [members(kvorum, name=name) for name in "abc"]
    start_cluster(trio, "--heartbeat-interval=50", "--election-timeout=500")
    count = 0
    for _ in range(2):
        leader = leader_of(trio)
        with RawClient(leader.endpoint) as client:
            for _ in range(50):
                client.call(PUT, key=b"%d" % count)
                count += 1
        leader.kill()
        new = leader_of(trio)
        with RawClient(new.endpoint) as client:
            assert client.call(RANGE, **ALL).count == count
            client.call(PUT, key=b"%d" % count)
            count += 1
        leader.spawn()
        leader.wait_ready()
    hashes = set()
    for member in trio:
        with RawClient(member.endpoint) as client:
            assert client.call(RANGE, **ALL).count == count
            hashes.add(client.call(HASH_KV).hash)
    assert len(hashes) == 1
    for member in trio:
        errors = [e for e in member.log_entries() if e["level"] in ("error", "fatal", "panic")]
        assert errors == []
