"""A store that another process writes, read from its files: the same answers as from the member."""

from __future__ import annotations

import os
import random
import tracemalloc
from collections.abc import Iterator

import pytest

from kvorum import Client
from kvorum.common.pb import mvccpb
from kvorum.member.backend import FILE_NAME, INDEX_NAME
from kvorum.member.backend.foreign import ForeignDatabase, ForeignTables
from kvorum.member.mvcc.replica import Replica
from kvorum.member.mvcc.stored import TABLES
from kvorum.testing import Factory, Member
from tests.harness.seeds import session_seed
from tests.harness.wait import wait_for


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as found:
        yield found


def open_replica(member: Member) -> Replica:
    [path] = (member._folder / "data").rglob(FILE_NAME)
    tables = ForeignTables(path.with_name(INDEX_NAME), TABLES)
    return Replica(ForeignDatabase(path), tables)


def refreshed(replica: Replica, revision: int) -> None:
    """Wait until a revision is committed."""

    def has_it() -> bool:
        replica.refresh()
        return replica.store.rev >= revision

    wait_for(has_it, "commit")


def content(replica: Replica, revision: int) -> dict[bytes, bytes]:
    found = replica.store.range_kvs(b"\0", b"\0", rev=revision).kvs
    return {kv.key: kv.value for kv in map(mvccpb.KeyValue.FromString, found)}


@pytest.mark.slow
def test_while_a_member_writes_indexes_and_compacts(member: Member) -> None:
    seed = session_seed()
    chance, db, replica = random.Random(seed), Client(member.endpoint), open_replica(member)
    truth: dict[bytes, bytes] = {}
    past: dict[int, dict[bytes, bytes]] = {}
    for turn in range(12):
        # So much that the index is written, and that its writes and the replica meet.
        for _ in range(8):
            some = {b"/%d" % chance.randrange(3000): chance.randbytes(3) for _ in range(1000)}
            db.put_many(some.items())
            truth |= some
        start = b"/%d" % chance.randrange(10)
        db.delete(prefix=start)
        truth = {key: value for key, value in truth.items() if not key.startswith(start)}
        truth[b"/turn"] = b"%d" % turn
        revision = db.put(b"/turn", truth[b"/turn"])
        past[revision] = dict(truth)
        refreshed(replica, revision)
        for at, expected in past.items():
            assert content(replica, at) == expected, (seed, turn, at)
        assert len(replica.store.index) == len(truth), seed
        if turn % 4 == 3:
            member.compact()
            past = {revision: past[revision]}


def test_one_that_rests_holds_up_no_page(member: Member) -> None:
    db, replica = Client(member.endpoint), open_replica(member)
    refreshed(replica, db.put("a", "1"))

    def reads() -> bool:
        lines = [line.split() for line in replica.database.env.readers().splitlines()]
        return any(line[0] == str(os.getpid()) and line[2] != "-" for line in lines)

    assert reads()
    replica.rest()
    assert not reads()


def test_large_values_are_not_all_in_memory_at_once(member: Member) -> None:
    with Client(member.endpoint) as db:
        revision = max(db.put("a", bytes(1 << 20)) for _ in range(30))
    refreshed(replica := open_replica(member), revision)
    replica._number = -1  # read everything again
    tracemalloc.start()
    try:
        replica.refresh()
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()
