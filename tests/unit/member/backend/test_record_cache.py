from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from kvorum._member.backend import record_cache
from kvorum._member.backend.record_cache import RecordCache

LARGE_BYTES = 10_000


class FakeRecordLoader:
    """A fake record loader that tracks which revisions were requested."""

    def __init__(self) -> None:
        self.requests: list[list[bytes]] = []

    def load(self, revs: Sequence[bytes]) -> list[bytes]:
        self.requests.append(list(revs))
        return [b"record of " + rev for rev in revs]


def get_many(
    cache: RecordCache, revs: list[bytes], load: Callable[[Sequence[bytes]], list[bytes]]
) -> list[bytes | None]:
    """Use the cache as a list does."""
    records = {rev: cache.get_listed(rev) for rev in revs}
    missing = [rev for rev in revs if records[rev] is None]
    if missing:
        loaded = load(missing)
        cache.put_many(missing, loaded)
        records.update(zip(missing, loaded, strict=True))
    return list(records.values())


def make_revs(*numbers: int) -> list[bytes]:
    return [b"%04d" % number for number in numbers]


def test_cache_loads_only_missing_records_and_preserves_order() -> None:
    loader, cache = FakeRecordLoader(), RecordCache()
    assert get_many(cache, make_revs(1, 3), loader.load) == [b"record of 0001", b"record of 0003"]
    expected = [b"record of %04d" % n for n in (3, 2, 1, 4)]
    assert get_many(cache, make_revs(3, 2, 1, 4), loader.load) == expected
    assert get_many(cache, make_revs(4, 3, 2, 1), loader.load) == [
        expected[i] for i in (3, 0, 1, 2)
    ]
    assert loader.requests == [make_revs(1, 3), make_revs(2, 4)]


@pytest.mark.interpreted_only
def test_cache_is_cleared_at_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    loader, cache = FakeRecordLoader(), RecordCache()
    size = len(b"record of 0001") + record_cache.ENTRY_OVERHEAD_BYTES
    monkeypatch.setattr(record_cache, "MAX_CACHE_BYTES", 2 * size)
    get_many(cache, make_revs(1, 2), loader.load)
    get_many(cache, make_revs(3), loader.load)  # exceeds the limit
    loader.requests.clear()
    get_many(cache, make_revs(1, 2), loader.load)
    get_many(cache, make_revs(1, 2), loader.load)
    assert loader.requests == [make_revs(1, 2)]


def test_records_are_reloaded_after_clear() -> None:
    loader, cache = FakeRecordLoader(), RecordCache()
    get_many(cache, make_revs(1), loader.load)
    cache.clear()
    get_many(cache, make_revs(1), loader.load)
    assert loader.requests == [make_revs(1)] * 2


class LargeRecordLoader(FakeRecordLoader):
    def load(self, revs: Sequence[bytes]) -> list[bytes]:
        return [record.ljust(LARGE_BYTES) for record in super().load(revs)]


def count_loads(cache: RecordCache, revs: list[bytes]) -> int:
    loader = LargeRecordLoader()
    assert get_many(cache, revs, loader.load) == LargeRecordLoader().load(revs)
    assert cache.large.size <= cache.large.max_bytes
    return sum(map(len, loader.requests))


@pytest.fixture
def cache() -> RecordCache:
    """A cache with space for three large records."""
    cache = RecordCache()
    cache.large.max_bytes = 4 * LARGE_BYTES - 1
    return cache


def test_large_records_are_cached_on_second_read(cache: RecordCache) -> None:
    assert [count_loads(cache, make_revs(1, 2)) for _ in range(3)] == [2, 2, 0]
    cache.clear()
    assert count_loads(cache, make_revs(1, 2)) == 2


def test_list_that_exceeds_cache_still_gets_hits(cache: RecordCache) -> None:
    assert [count_loads(cache, make_revs(1, 2, 3, 4, 5)) for _ in range(4)] == [5, 5, 2, 2]


def test_unused_large_records_expire(cache: RecordCache) -> None:
    for _ in range(2):
        count_loads(cache, make_revs(1, 2))
    for _ in range(2):
        cache.large.expire()
        assert count_loads(cache, make_revs(1)) == 0
    assert count_loads(cache, make_revs(2)) == 1
    cache.large.expire()
    cache.large.expire()
    assert cache.large.size == 0


def test_small_records_expire() -> None:
    cache = RecordCache()
    cache.put(b"rev", b"record")
    assert cache.get(b"rev") == b"record"
    cache.expire()
    assert cache.get(b"rev") is None
