"""Three real members, one of which holds something else: who notices, and what happens then."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.config.gates import parse_gates
from kvorum.common.h2.core import RpcError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb
from kvorum.member.backend import FILE_NAME, Backend
from kvorum.member.server.errors import CorruptMember
from tests.harness.embedded import Client, story
from tests.harness.loops import until
from tests.harness.rpc import ALARM, COMPACT, PUT, RANGE
from tests.harness.trio import Trio, trio

CORRUPT_TEXT = errors.Corrupt.message


def spoil(three: Trio, name: str, key: bytes = b"k5") -> None:
    """Change a value in the file of a member that is stopped, as a bad disk would."""
    path = Path(three.configs[name].snap_dir) / FILE_NAME
    backend = Backend(path)
    for rev, record in backend.range("key", b"", None):
        pair = mvccpb.KeyValue.FromString(record)
        if pair.key == key:
            pair.value = bytes([pair.value[0] ^ 1]) + pair.value[1:]
            backend.put("key", rev, pair.SerializeToString())
    backend.close()


@asynccontextmanager
async def filled(folder: Path, **settings: Any) -> AsyncIterator[Trio]:
    async with trio(folder, **settings) as three:
        for number in range(30):
            await three.clients["a"].put(b"k%d" % (number % 10), b"value %d" % number)
        await three.agree()
        yield three


async def corrupt_members(client: Client) -> set[int]:
    found = await client.call(ALARM, action=pb.AlarmRequest.GET)
    assert {alarm.alarm for alarm in found.alarms} <= {pb.CORRUPT}
    return {alarm.memberID for alarm in found.alarms}


async def accused(client: Client) -> set[int]:
    while not (members := await corrupt_members(client)):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return members


async def refuses(call: Awaitable[Any]) -> None:
    with pytest.raises(RpcError, match=CORRUPT_TEXT):
        await call


# Before the start

GATE = parse_gates("InitialCorruptCheck=true")


@story
async def test_a_member_that_differs_does_not_start(tmp_path: Path) -> None:
    """It touches nothing, and without the check it starts as ever."""
    async with filled(tmp_path) as three:
        await three.stop("b")
        spoil(three, "b")
        three.change("b", feature_gates=GATE)
        with pytest.raises(CorruptMember, match="found data inconsistency with peers"):
            await three.start("b")
        assert await corrupt_members(three.clients["a"]) == set()
        three.change("b", feature_gates=parse_gates(""))
        await three.start("b")
        assert (await three.clients["b"].call(RANGE, key=b"k0")).count == 1


@story
async def test_members_that_agree_start(tmp_path: Path) -> None:
    """One after the other, or all at once; behind the others, or after a compaction that they have
    made and it has not."""
    async with filled(tmp_path) as three:
        for name in "abc":
            three.change(name, feature_gates=GATE)
        await three.stop("b")
        await three.start("b")
        await three.stop("c")
        await three.clients["a"].put(b"missed")
        await three.clients["a"].call(COMPACT, revision=20, physical=True)
        await three.start("c")
        await three.agree()
        await three.stop(*"abc")
        await three.start(*"abc")
        await three.clients["b"].put(b"k")


# Now and then


@story
async def test_a_corrupt_follower_is_found_by_the_leader(tmp_path: Path) -> None:
    async with filled(tmp_path, corrupt_check_time=0.2) as three:
        name = three.follower()
        await three.stop(name)
        spoil(three, name)
        await three.start(name)
        client = three.clients[three.leader()]
        assert await accused(client) == {three.id(name)}
        for each in three.clients.values():
            await refuses(each.call(PUT, key=b"k", value=b"v"))
        for member in three.members.values():  # such as one that is asked for its health
            assert list(member.server.state.alarms.get())


@story
async def test_a_corrupt_leader_accuses_itself(tmp_path: Path) -> None:
    """It is the only one that differs from the majority."""
    async with filled(tmp_path) as three:
        name = three.follower()
        await three.stop(name)
        spoil(three, name)
        three.change(name, corrupt_check_time=0.1)
        await three.start(name)
        await three.agree()
        three.members[three.leader()].server.consensus.raft.transfer_leader(three.id(name))  # type: ignore[arg-type]
        assert await accused(three.clients[name]) == {three.id(name)}


@story
async def test_who_is_wrong_by_majority_is_accused(tmp_path: Path) -> None:
    """Two of three have the same damage: it is the third that differs, whoever leads."""
    async with filled(tmp_path) as three:
        await three.stop(*"abc")
        for name in "ab":
            spoil(three, name)
        for name in "abc":
            three.change(name, corrupt_check_time=0.2)
        await three.start(*"abc")
        assert await accused(three.clients["c"]) == {three.id("c")}


# By the hashes of compactions

COMPACT_CHECKS = {
    "feature_gates": parse_gates("CompactHashCheck=true"),
    "compact_hash_check_time": 0.5,
}


async def compacted(three: Trio) -> None:
    rev = await three.clients["a"].put(b"k5", b"newer")
    await three.agree()
    await three.clients["a"].call(COMPACT, revision=rev, physical=True)


@pytest.mark.parametrize("who", ["follower", "leader"])
@story
async def test_the_minority_is_accused(tmp_path: Path, who: str) -> None:
    """Whether it leads or not."""
    async with filled(tmp_path, **COMPACT_CHECKS) as three:
        name = three.follower()
        await three.stop(name)
        spoil(three, name)
        await three.start(name)
        await three.agree()
        if who == "leader":
            three.members[three.leader()].server.consensus.raft.transfer_leader(three.id(name))  # type: ignore[arg-type]
            await until(lambda: three.members[name].server.consensus.raft.is_leader)
        await compacted(three)
        assert await accused(three.clients[name]) == {three.id(name)}
        await refuses(three.clients["a"].call(PUT, key=b"k", value=b"v"))


@story
async def test_a_compaction_that_all_agree_on(tmp_path: Path) -> None:
    """And one that a member has missed, which is made up for."""
    async with filled(tmp_path, **COMPACT_CHECKS) as three:
        await compacted(three)
        server = three.members[three.leader()].server
        store = server.state.store
        await until(lambda: server.corruption._checked in {value.rev for value in store.hashes})
        name = three.follower()
        await three.stop(name)
        await three.clients[three.leader()].put(b"k")
        rev = await three.clients[three.leader()].put(b"k")
        await three.clients[three.leader()].call(COMPACT, revision=rev, physical=True)
        await three.start(name)
        await until(lambda: server.corruption._checked == rev)
        assert await corrupt_members(three.clients[three.leader()]) == set()
