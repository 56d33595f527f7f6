"""Values in parts, on servers with their default limits."""

from __future__ import annotations

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from harness.member_process import MemberProcess
from harness.polling import wait_for
from kvorum import AsyncClient, Client, Delete, InvalidRequest, QuotaExceeded
from kvorum._toolkit import large_values
from kvorum._toolkit.large_values import MAX_SMALL_BYTES, MAX_VALUE_BYTES, Head, read, stage
from kvorum._toolkit.space import Level, Usage
from kvorum.testing import Factory

pytestmark = pytest.mark.realtime

LARGE = MAX_SMALL_BYTES + 1


def write(db: Client, key: str, value: bytes, **options: object) -> None:
    while True:
        staged = stage(db, key, value, **options)
        result = db.commit(*staged.ops, when=staged.conditions, otherwise=staged.probes)
        if not staged.is_lost(result):
            return


def test_keys_hold_their_last_values_and_no_other_parts(db: Client, name: str, seed: int) -> None:
    db, rng, expected = db.namespace(name), random.Random(seed), {}
    like_a_head = Head(5, 1, "parts/a#").encode()
    for _ in range(25):
        key = rng.choice(["a", "a/b", "a#", "a%23"])  # some start like the parts of others
        if rng.random() < 0.2:
            db.commit(Delete(key), large_values.delete_parts(key))
            expected.pop(key, None)
        else:
            size = rng.choice([0, MAX_SMALL_BYTES, LARGE, 2 << 20])
            expected[key] = like_a_head if rng.random() < 0.2 else rng.randbytes(size)
            write(db, key, expected[key])
        entries = list(db.range(prefix="a"))
        assert {entry.key: read(db, entry) for entry in entries} == expected
        heads = [Head.parse(one.raw) for one in entries if large_values.is_head(one.raw)]
        assert db.count() == len(entries) + sum(head.part_count for head in heads)


def test_largest_value_is_stored_and_a_larger_one_refused(store: MemberProcess, name: str) -> None:
    value = random.Random(0).randbytes(MAX_VALUE_BYTES)
    with Client(store.endpoint, timeout=30) as client:
        db = client.namespace(name)
        with pytest.raises(InvalidRequest, match="the limit is 32 MiB"):
            stage(db, "key", value + b"!")
        assert not db.count()
        write(db, "key", value, ttl=600)

    async def read_back() -> bytes | None:
        async with AsyncClient(store.endpoint, timeout=30) as client:
            db = client.namespace(name)
            return await large_values.read_async(db, await db.get("key"))

    assert asyncio.run(read_back()) == value


def test_reader_gets_the_value_of_its_entry_or_nothing(db: Client, name: str) -> None:
    db = db.namespace(name)
    write(db, "key", b"1" * LARGE)
    entry = db.get("key")
    write(db, "key", b"2" * LARGE)
    assert read(db, entry) == b"1" * LARGE
    db.cluster.compact(db.revision())
    assert read(db, entry) is None


def test_upload_that_another_write_has_deleted_is_not_committed(db: Client, name: str) -> None:
    db = db.namespace(name)
    staged = stage(db, "key", bytes(LARGE))
    write(db, "key", b"faster")
    assert staged.is_lost(db.commit(*staged.ops, when=staged.conditions, otherwise=staged.probes))
    assert db.get("key").raw == b"faster"


def test_parts_last_only_as_long_as_a_committed_value(
    db: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = db.namespace(name)
    monkeypatch.setattr(large_values, "_UPLOAD_TTL", 2)
    write(db, "kept", bytes(LARGE))
    count = db.count()
    write(db, "expiring", bytes(LARGE), ttl=1)
    stage(db, "abandoned", bytes(LARGE))
    wait_for(lambda: db.count() == count, "the other parts to expire")
    assert read(db, db.get("kept")) == bytes(LARGE)


def test_head_of_this_version_is_read_and_a_newer_one_refused() -> None:
    raw = b"\0kvorum-parts\x001 2000000 2 parts/a b#0123456789abcdef/"
    assert Head.parse(raw) == (2_000_000, 2, "parts/a b#0123456789abcdef/")
    assert Head.parse(raw).encode() == raw
    with pytest.raises(InvalidRequest, match="a later release"):
        Head.parse(b"\0kvorum-parts\x002 whatever")


@pytest.mark.parametrize(
    ("size", "quota"), [(100_000, 16 << 20), (1_400_000, 16 << 20), (6 << 20, 64 << 20)]
)
def test_many_writers_stop_short_of_the_quota(
    kvorum_factory: Factory, size: int, quota: int
) -> None:
    def fill(writer: int) -> int:
        with Client(member.endpoint, timeout=30) as db, suppress(QuotaExceeded):
            for written in range(1000):
                write(db, f"{writer}/{written}", bytes(size), level=Level.RESERVE)
        return written

    with kvorum_factory.member(quota_backend_bytes=quota) as member:
        with ThreadPoolExecutor(8) as pool:
            assert sum(pool.map(fill, range(8))) * size > quota / 5
        with Client(member.endpoint, timeout=30) as db, db.lock("lock"):
            assert not db.cluster.status()[0].alarms


@pytest.mark.parametrize(
    ("used", "free", "open_levels"),
    [
        (10, 85, set(Level)),
        (60, 30, set(Level)),
        (82, 0, {Level.CLAIMS, Level.RESERVE}),
        (70, 26, set()),
    ],
)
def test_large_file_stops_writers_only_if_it_may_grow_to_the_quota(
    used: int, free: int, open_levels: set[Level]
) -> None:
    usage = Usage(used, quota=100, read_at=0, free=free)
    assert {level for level in Level if usage.get_room(level) > 0} == open_levels
