from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvorum.member.backend import record_cache
from kvorum.member.backend.record_cache import RecordCache


class FakeRecordLoader:
    """A fake record loader that tracks which revisions were requested."""

    def __init__(self) -> None:
        self.requests: list[list[bytes]] = []

    def load(self, revs: Sequence[bytes]) -> list[bytes]:
        self.requests.append(list(revs))
        return [b"record of " + rev for rev in revs]


def make_revs(*numbers: int) -> list[bytes]:
    return [b"%04d" % number for number in numbers]


def test_cache_loads_only_missing_records_and_preserves_order() -> None:
    loader, cache = FakeRecordLoader(), RecordCache()
    assert cache.get_many(make_revs(1, 3), loader.load) == [b"record of 0001", b"record of 0003"]
    expected = [b"record of %04d" % n for n in (3, 2, 1, 4)]
    assert cache.get_many(make_revs(3, 2, 1, 4), loader.load) == expected
    assert cache.get_many(make_revs(4, 3, 2, 1), loader.load) == [expected[i] for i in (3, 0, 1, 2)]
    assert loader.requests == [make_revs(1, 3), make_revs(2, 4)]


@pytest.mark.interpreted_only
def test_cache_is_cleared_at_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    loader, cache = FakeRecordLoader(), RecordCache()
    size = len(b"record of 0001") + record_cache.ENTRY_OVERHEAD_BYTES
    monkeypatch.setattr(record_cache, "MAX_CACHE_BYTES", 2 * size)
    cache.get_many(make_revs(1, 2), loader.load)
    cache.get_many(make_revs(3), loader.load)  # exceeds the limit
    loader.requests.clear()
    cache.get_many(make_revs(1, 2), loader.load)
    cache.get_many(make_revs(1, 2), loader.load)
    assert loader.requests == [make_revs(1, 2)]


def test_records_are_reloaded_after_clear() -> None:
    loader, cache = FakeRecordLoader(), RecordCache()
    cache.get_many(make_revs(1), loader.load)
    cache.clear()
    cache.get_many(make_revs(1), loader.load)
    assert loader.requests == [make_revs(1)] * 2
