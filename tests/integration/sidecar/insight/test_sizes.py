"""What fills the database: a count that others write into, beside one of every record."""

from __future__ import annotations

import random
from itertools import count
from pathlib import Path

import pytest

from kvorum.common.types import LeaseID, RevKey
from kvorum.member.backend import Backend, Bucket
from kvorum.member.mvcc.kv import key_of
from kvorum.member.mvcc.store import Store
from kvorum.sidecar.inline import LiveStore
from kvorum.sidecar.insight.sizes import MOST, room
from kvorum.sidecar.insight.space import DAY, Fill, SizeRecorder
from kvorum.sidecar.insight.space_answer import HOUR, trend
from tests.harness.compacting import carry_out
from tests.harness.seeds import session_seed


class Site:
    """A store whose batches are reported. The clock runs on by half a piece with each look."""

    def __init__(self, folder: Path) -> None:
        self.backend = Backend(folder / "db")
        self.store = Store(self.backend)
        self.now = 1_000_000.0
        looks = count()
        self.sizes = SizeRecorder(
            LiveStore(self.store), lambda: self.now, clock=lambda: 100 + next(looks) * 0.0005
        )

    def put(self, key: bytes, size: int) -> None:
        self.store.put(key, b"x" * size, LeaseID(0))
        self.tell()

    def delete(self, key: bytes, end: bytes = b"") -> None:
        txn = self.store.write()
        txn.delete_range(key, end)
        txn.end()
        self.tell()

    def tell(self) -> None:
        self.store.take_changes()
        self.sizes.follow(self.store)

    def stored(self, prefix: bytes = b"") -> tuple[int, int, int]:
        """Keys, live bytes and history, by a look at every record."""
        keys = live = history = 0
        for revision, record in self.backend.scan(Bucket.KEY):
            key = key_of(record)
            if not key.startswith(prefix):
                continue
            if self.store.index.live(key) == RevKey(revision):
                keys, live = keys + 1, live + room(len(record))
            else:
                history += room(len(record))
        return keys, live, history

    def known(self, prefix: bytes = b"") -> tuple[int, int, int]:
        """The same, as it was counted."""
        below = [one for name, one in self.sizes.sizes.items() if name.startswith(prefix)]
        return (
            round(sum(one.keys for one in below)),
            round(sum(one.live for one in below)),
            round(sum(one.history for one in below)),
        )

    def count(self) -> bool:
        """Do a step of the first count. Whether it has ended."""
        self.sizes._next = 0.0
        self.sizes.follow(self.store)
        self.sizes.count(0.001)
        return self.sizes.counted is not None

    def count_all(self) -> None:
        while not self.count():
            pass


def test_writes_during_a_count_and_after_it_are_counted_once(tmp_path: Path) -> None:
    site, seed = Site(tmp_path), session_seed()
    chance = random.Random(seed)

    def write() -> None:
        key = b"/app/%d/%d" % (chance.randrange(5), chance.randrange(60))
        if chance.random() < 0.2:
            site.delete(key)
        else:
            site.put(key, chance.choice((0, 10, 300, 3000, 70_000)))
        site.sizes.tick()

    for _ in range(800):
        write()
    for _ in range(60):  # a long history, which is counted bit by bit
        site.put(b"/app/2/counter", 5)
    while not site.count():
        write()
    assert site.known() == site.stored(), seed
    for _ in range(200):
        write()
    assert site.known() == site.stored(), seed
    assert site.known(b"/app/3/") == site.stored(b"/app/3/"), seed


def test_a_million_prefixes_take_no_more_memory_than_some(tmp_path: Path) -> None:
    site = Site(tmp_path)
    for number in range(8000):
        site.store.put(b"/s/%d/state" % number, b"", LeaseID(0))
    for _ in range(50):
        site.store.put(b"/large/a", b"x" * 30_000, LeaseID(0))
    site.store.take_changes()
    site.count_all()
    assert len(site.sizes.sizes) <= MOST
    assert site.known() == site.stored()
    assert site.known(b"/large/") == site.stored(b"/large/")


def test_what_a_compaction_would_free_is_what_it_frees(tmp_path: Path) -> None:
    site, seed = Site(tmp_path), session_seed()
    chance = random.Random(seed)
    for number in range(600):
        if number == 400:
            site.sizes.fills.append(Fill(site.now - HOUR, 0, site.store.rev))
        key = b"k%d" % chance.randrange(40)
        if chance.random() < 0.3:
            site.delete(key)
        else:
            site.put(key, chance.randrange(100))
    site.count_all()
    last = site.sizes.last
    assert last is not None
    ((seconds, revision),) = last.revisions.items()
    before = sum(site.stored()[1:])
    site.backend.commit_now()
    carry_out(site.store.compact(revision))
    assert last.freed[seconds] == before - sum(site.stored()[1:]), seed


@pytest.mark.slow
def test_a_crowd_of_changes_is_counted_by_some(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.put(b"/a/x", 0)
    site.count_all()
    for _ in range(20):
        site.sizes.tick()
        for number in range(5000):
            site.store.put(b"/b/%d" % (number % 9), b"x" * 100, LeaseID(0))
        site.tell()
    keys, live, history = site.known(b"/b/")
    truth = site.stored(b"/b/")
    assert live + history == pytest.approx(sum(truth[1:]), rel=0.1)
    assert keys < 200


def fills(*sizes: tuple[float, int]) -> list[Fill]:
    return [Fill(-before, used, 1) for before, used in sizes]


def test_the_trend_that_matters_is_the_one_that_fills_the_database_first() -> None:
    quiet = fills((DAY, 0), (HOUR, 23_000), (600, 23_900), (60, 23_990))
    assert trend(quiet, Fill(0, 24_000, 1), 10**9) == pytest.approx(24_000 / DAY)
    # Compactions take back what was written since the last one.
    teeth = fills((DAY, 50_000), (HOUR, 50_000), (600, 90_000), (60, 99_000))
    assert trend(teeth, Fill(0, 50_000, 1), 10**9) == 0
    flood = fills((DAY, 0), (HOUR, 0), (600, 0), (60, 0))
    assert trend(flood, Fill(0, 6_000_000, 1), 50_000_000) == pytest.approx(100_000)
    # What has begun a moment ago is not spread over a minute.
    flood += fills((6, 0))
    assert trend(flood, Fill(0, 6_000_000, 1), 50_000_000) == pytest.approx(1_000_000)


def test_nobody_knows_the_trend_at_first() -> None:
    assert trend([], Fill(0, 5, 1), 100) is None
    assert trend(fills((30, 0)), Fill(0, 5, 1), 100) is None
    assert trend(fills((300, 0)), Fill(0, 5, 1), 10**9) is None
