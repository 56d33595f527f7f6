"""Another process that reads a member's files sees the same data as the member itself."""

from __future__ import annotations

import os
import random
import tracemalloc
from collections.abc import Iterator

import pytest

from harness.polling import wait_for
from harness.random_seeds import get_session_seed
from harness.store_steps import (
    list_records,
)
from kvorum import Client
from kvorum._member.backend import DB_FILE_NAME, INDEX_FILE_NAME
from kvorum._member.backend.cross_process_reader import ReadOnlyDatabase, ReadOnlyIndexFile
from kvorum._member.mvcc.cross_process_store_reader import CrossProcessStoreReader
from kvorum._member.mvcc.index.disk_index import INDEX_TABLES
from kvorum._wire.pb import mvccpb
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.realtime


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as started:
        yield started


def open_readonly_store(member: Member) -> CrossProcessStoreReader:
    [path] = (member._directory / "data").rglob(DB_FILE_NAME)
    tables = ReadOnlyIndexFile(path.with_name(INDEX_FILE_NAME), INDEX_TABLES)
    return CrossProcessStoreReader(ReadOnlyDatabase(path), tables)


def wait_for_revision(reader: CrossProcessStoreReader, revision: int) -> None:
    """Wait until a revision is committed."""

    def has_revision() -> bool:
        reader.refresh()
        return reader.store.rev >= revision

    wait_for(has_revision, "commit")


def read_all_keys(reader: CrossProcessStoreReader, revision: int) -> dict[bytes, bytes]:
    kvs = list_records(reader.store, b"\0", b"\0", rev=revision)
    return {kv.key: kv.value for kv in map(mvccpb.KeyValue.FromString, kvs)}


@pytest.mark.slow
def test_reads_are_correct_while_member_writes_indexes_and_compacts(member: Member) -> None:
    seed = get_session_seed()
    rng, db, reader = random.Random(seed), Client(member.endpoint), open_readonly_store(member)
    model: dict[bytes, bytes] = {}
    snapshots: dict[int, dict[bytes, bytes]] = {}
    for iteration in range(12):
        # Write enough to trigger index flushes that overlap with the reads.
        for _ in range(8):
            batch = {b"/%d" % rng.randrange(3000): rng.randbytes(3) for _ in range(1000)}
            db.put_many(batch.items())
            model |= batch
        prefix = b"/%d" % rng.randrange(10)
        db.delete(prefix=prefix)
        model = {key: value for key, value in model.items() if not key.startswith(prefix)}
        model[b"/iteration"] = b"%d" % iteration
        revision = db.put(b"/iteration", model[b"/iteration"])
        snapshots[revision] = dict(model)
        wait_for_revision(reader, revision)
        for past_revision, expected in snapshots.items():
            assert read_all_keys(reader, past_revision) == expected, (
                seed,
                iteration,
                past_revision,
            )
        assert len(reader.store.index) == len(model), seed
        if iteration % 4 == 3:
            member.compact()
            snapshots = {revision: snapshots[revision]}


def test_idle_store_holds_no_read_transaction(member: Member) -> None:
    db, reader = Client(member.endpoint), open_readonly_store(member)
    wait_for_revision(reader, db.put("a", "1"))

    def has_read_transaction() -> bool:
        lines = [line.split() for line in reader.database.env.readers().splitlines()]
        return any(line[0] == str(os.getpid()) and line[2] != "-" for line in lines)

    assert has_read_transaction()
    reader.end_transactions()
    assert not has_read_transaction()


def test_large_values_are_not_all_in_memory_at_once(member: Member) -> None:
    with Client(member.endpoint) as db:
        revision = max(db.put("a", bytes(1 << 20)) for _ in range(30))
    wait_for_revision(reader := open_readonly_store(member), revision)
    reader._index_version = -1  # force a full reload
    tracemalloc.start()
    try:
        reader.refresh()
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()


def test_reload_frees_old_changes_before_it_reads_new_ones(member: Member) -> None:
    reader = open_readonly_store(member)

    def has_index_file() -> bool:
        reader.refresh()
        return reader.store.index.disk is not None

    with Client(member.endpoint) as db:
        db.put("first", "")
        member.compact()
        wait_for(has_index_file, "the index file")
        db.put_many((b"%d" % number, b"") for number in range(3000))
        revision = db.put("last", "")
    tracemalloc.start()
    try:
        wait_for_revision(reader, revision)
        one_copy = tracemalloc.get_traced_memory()[0]
        reader._index_version = -1  # force a full reload
        reader.refresh()
        assert tracemalloc.get_traced_memory()[1] < 1.5 * one_copy
    finally:
        tracemalloc.stop()
