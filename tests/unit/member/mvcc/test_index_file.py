"""Whatever became of the index's file, a start ends with the same index: as if there had been no
file, and all records had been read."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from kvorum.common import helpers
from kvorum.common.types import Item, LeaseID, RevKey
from kvorum.member.backend import Aside, Backend, BackendError, DamagedFile, database, derived
from kvorum.member.mvcc import indexer, stored
from kvorum.member.mvcc.index import LayeredIndex
from kvorum.member.mvcc.revision import rev_key
from kvorum.member.mvcc.store import Store
from kvorum.member.mvcc.writer import IndexWriter
from tests.harness.compacting import carried_out, carry_out
from tests.harness.leases import Attached
from tests.harness.seeds import for_seeds

NO_LEASE: Final = LeaseID(0)
ALL: Final = (b"\x00", b"\x00")
KEYS: Final = [*(b"%03d" % number for number in range(200)), b"long" * 200, b"long" * 201]


def opened(folder: Path) -> Store:
    store = Store(Backend(folder / "kvorum.mdb"), Attached(5))
    store.restore()
    return store


def change(store: Store, rng: random.Random, times: int) -> None:
    for _ in range(times):
        key = rng.choice(KEYS)
        if rng.random() < 0.8:
            store.put(key, b"%d" % rng.randrange(99), LeaseID(rng.choice([0, 5])))
        else:
            txn = store.write()
            txn.delete_range(key, b"")
            txn.end()
    store.changes.clear()


def write(store: Store) -> None:
    store.backend.commit_now()
    store.indexer.write_now()


def picture(store: Store) -> list[object]:
    """All that the index tells, at all revisions that can be read."""
    index = store.index
    assert isinstance(store.leases, Attached)
    revs = range(max(store.compact_rev, 1), store.rev + 1)
    return [
        store.rev,
        store.leases.of,
        index.range(*ALL),
        index.count(*ALL),
        *(index.range_at(*ALL, rev) for rev in revs),
    ]


def check(folder: Path) -> None:
    """Start with the file as it is, and compare with a start that has none; then go on."""
    bare = folder / "bare"
    bare.mkdir()
    shutil.copy(folder / "kvorum.mdb", bare)
    store = opened(bare)
    expected = picture(store)
    store.backend.close()
    store = opened(folder)
    assert picture(store) == expected
    change(store, random.Random(1), 20)
    write(store)
    expected = picture(store)
    store.backend.close()
    store = opened(folder)
    assert store.index.stored is not None
    assert store.index.changes == 0
    assert picture(store) == expected
    store.backend.close()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """What a member has left: an index that lags behind the records."""
    folder = tmp_path / "member"
    folder.mkdir()
    fill(folder, 7)
    return folder


def fill(folder: Path, seed: int) -> None:
    store, rng = opened(folder), random.Random(seed)
    change(store, rng, 300)
    write(store)
    change(store, rng, 100)
    store.backend.commit_now()
    carry_out(store.compact(250))
    change(store, rng, 50)
    store.backend.close()


def cut(part: float) -> Callable[[Path], None]:
    def harm(path: Path) -> None:
        os.truncate(path, int(path.stat().st_size * part))

    return harm


def overwrite(at: int, data: bytes) -> Callable[[Path], None]:
    def harm(path: Path) -> None:
        with path.open("r+b") as file:
            file.seek(at)
            file.write(data)

    return harm


HARM: Final[dict[str, Callable[[Path], None]]] = {
    "none": lambda path: None,
    "missing": Path.unlink,
    "empty": cut(0),
    "cut off in the first page": lambda path: os.truncate(path, 100),
    "cut off in the middle": cut(0.5),
    "without its last page": lambda path: os.truncate(path, path.stat().st_size - 4096),
    "no database": lambda path: path.write_text("none") and None,  # type: ignore[func-returns-value]
    "flipped at its beginning": overwrite(16, b"\xff\xff"),
    "without both metas": overwrite(0, bytes(8192)),
}


@pytest.mark.slow
@pytest.mark.parametrize("harm", HARM)
def test_a_file_that_was_harmed(folder: Path, harm: str) -> None:
    HARM[harm](folder / "index.mdb")
    check(folder)


def answers(store: Store) -> list[object]:
    """What single keys have, and what puts would make of them."""
    index, last = store.index, (1 << 40).to_bytes(8, "big")
    order = random.Random(5).sample(KEYS, len(KEYS))
    revs = [RevKey(last + b"_" + sub.to_bytes(8, "big")) for sub in range(len(order))]
    return [
        [index.live(key) for key in order],
        [index.count(key, b"\x00") for key in order],
        [index.put(key, rev, 1 << 40, 0) for key, rev in zip(order, revs, strict=True)],
    ]


@pytest.mark.slow
def test_a_flipped_bit(folder: Path) -> None:
    """Wherever it is, no answer is wrong: it does not matter, or it is noticed, and the next start
    makes the file anew."""
    store = opened(folder)
    write(store)
    store.backend.close()
    whole, rng = (folder / "index.mdb").read_bytes(), random.Random(4)
    noticed: list[str] = []
    store = opened(folder)
    expected = [picture(store), answers(store)]
    store.backend.close()
    for _ in range(25):
        harmed = bytearray(whole)
        harmed[rng.randrange(8192, len(whole))] ^= 1 << rng.randrange(8)
        (folder / "index.mdb").write_bytes(harmed)
        store = opened(folder)  # what it notices already is made anew at once
        try:
            assert [picture(store), answers(store)] == expected
        except DamagedFile as error:
            noticed.append(str(error))
            store.backend.close()
            store = opened(folder)
            assert [picture(store), answers(store)] == expected
        store.backend.close()
    assert noticed
    assert all("index.mdb was damaged, and the next start" in text for text in noticed)


def test_a_flipped_bit_among_many_rows_of_one_length(tmp_path: Path) -> None:
    """The checksums of such rows are looked at many at a time."""
    rows = [(b"%05d" % number, b"value %05d" % number) for number in range(3 * derived.BLOCK)]
    file = derived.DerivedFile(tmp_path / "rows.mdb", None, lambda damage: None)
    file.create(["some"])
    file.write(lambda tables: tables["some"].put(rows))

    def read() -> list[Item]:
        found = file.read(lambda tables: tables["some"].rows(b"0", None, len(rows)))
        return list(zip(*found, strict=True))

    assert read() == rows
    with file.path.open("r+b") as content:  # the first damage removes its name
        whole = content.read()
        places = [whole.index(b"value %05d" % number) for number in (0, 150, 299)]
        for place in places:
            os.pwrite(content.fileno(), b"w", place)
            with pytest.raises(DamagedFile, match="a wrong checksum"):
                read()
            os.pwrite(content.fileno(), b"v", place)
    assert read() == rows
    file.close()


def test_the_file_of_another_member(folder: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    fill(other, 8)
    shutil.copy(other / "index.mdb", folder / "index.mdb")
    check(folder)


@pytest.mark.slow
@pytest.mark.parametrize("harm", HARM)
def test_the_file_that_a_leader_has_sent(folder: Path, harm: str) -> None:
    """It takes the place of one that does not fit."""
    (folder / "index.mdb").rename(folder / "received-index.mdb")
    HARM[harm](folder / "received-index.mdb")
    (folder / "index.mdb").write_text("that of the former database")
    store = opened(folder)
    assert (store.index.stored is not None) == (harm == "none")
    store.backend.close()
    assert not (folder / "received-index.mdb").exists()
    check(folder)


def test_another_database_under_that_name(folder: Path) -> None:
    shutil.copy(folder / "kvorum.mdb", folder / "index.mdb")
    check(folder)


@pytest.mark.parametrize("compacted", [False, True])
@pytest.mark.slow
def test_an_old_file(folder: Path, tmp_path: Path, compacted: bool) -> None:
    """With a compaction since, records are gone that it has."""
    shutil.copy(folder / "index.mdb", tmp_path / "old")
    store, rng = opened(folder), random.Random(3)
    change(store, rng, 200)
    write(store)
    if compacted:
        carry_out(store.compact(store.rev))
    store.backend.close()
    shutil.copy(tmp_path / "old", folder / "index.mdb")
    check(folder)


def test_an_old_database_beside_a_new_file(folder: Path, tmp_path: Path) -> None:
    shutil.copy(folder / "kvorum.mdb", tmp_path / "old")
    store = opened(folder)
    change(store, random.Random(3), 200)
    write(store)
    store.backend.close()
    shutil.copy(tmp_path / "old", folder / "kvorum.mdb")
    check(folder)


@pytest.mark.interpreted_only
def test_a_large_database_is_read_in_parts(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """And a start that was interrupted goes on where it was."""
    store = opened(folder)
    expected = picture(store)
    store.backend.close()
    (folder / "index.mdb").unlink()
    monkeypatch.setattr(indexer, "MADE_AT_ONCE", 20)
    monkeypatch.setattr(indexer, "_CHUNK", 10)
    replay, read = LayeredIndex.replay, [0]

    def interrupted(index: LayeredIndex, records: list[Item], *, doubted: bool) -> int:
        read[0] += len(records)
        if read[0] == 100:
            raise KeyboardInterrupt
        return replay(index, records, doubted=doubted)

    monkeypatch.setattr(LayeredIndex, "replay", interrupted)
    half = Store(Backend(folder / "kvorum.mdb"))
    with pytest.raises(KeyboardInterrupt):
        half.restore()
    half.backend.close()
    before = read[0]
    store = opened(folder)
    assert picture(store) == expected
    assert read[0] - before <= len(store.backend.range("key", b"", None)) - 80
    store.backend.close()


def test_a_record_that_is_gone_is_noticed(folder: Path) -> None:
    """The index may be right, so the database counts as damaged."""
    store = opened(folder)
    write(store)
    store.backend.delete_revisions([store.index.range(*ALL)[0]])
    with pytest.raises(BackendError, match=r"is damaged: .* has no record"):
        store.record(store.index.range(*ALL)[0])
    store.backend.close()


@pytest.mark.interpreted_only
@for_seeds(12)
def test_dying_at_any_point(tmp_path: Path, seed: int) -> None:
    """In the middle of writes to either file, and between them."""
    rng = random.Random(seed)
    pid = os.fork()
    if pid == 0:
        try:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            asyncio.run(_dying(tmp_path, rng))
        finally:
            os._exit(99)
    _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 2
    check(tmp_path)


async def _dying(folder: Path, rng: random.Random) -> None:
    """Write, compact and have the index written, and die at the n-th step of any of it."""
    left = rng.randrange(5, 200)
    stored.PART = 7  # type: ignore[misc]

    def counted(work: Callable[..., object]) -> Callable[..., object]:
        def step(*args: object, **options: object) -> object:
            nonlocal left
            left -= 1
            if left == 0:
                os._exit(2)
            return work(*args, **options)

        return step

    for kind, names in (
        (derived.Table, ("put", "delete")),
        (derived.DerivedFile, ("_do", "_fill_up", "view")),
        (database.Database, ("write", "_sizes")),
    ):
        for name in names:
            setattr(kind, name, counted(getattr(kind, name)))
    store = Store(Backend(folder / "kvorum.mdb", loop=asyncio.get_running_loop()))
    store.restore()
    while True:
        change(store, rng, 30)
        if rng.random() < 0.5:
            await store.indexer.write()
        if rng.random() < 0.5:
            await carried_out(store.compact(store.rev - rng.randrange(9)), batch_limit=20, sleep=0)


def compare_with_a_new_index(store: Store) -> None:
    found, folder = store.index.range(*ALL), store.backend.path.parent
    store.backend.close()
    (folder / "index.mdb").unlink()
    store = opened(folder)
    assert store.index.range(*ALL) == found
    store.backend.close()


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["nothing", "the request", "the answer", "all progress"])
def test_another_process_writes_the_index(
    folder: Path, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    """If it ends or hangs between two parts, the member goes on with the next, and no part is
    written twice: keys would be counted twice."""
    ask, asked = Aside.ask, 0
    monkeypatch.setattr(helpers, "PATIENCE", 1.0)
    monkeypatch.setattr(helpers, "LOOK", 0.1)

    def interrupted(self: Aside, *request: Any) -> Any:
        nonlocal asked
        asked += request[0] in {"begin", "write"}
        if asked == 3 and lost == "the request":
            self.kill()
        if asked == 3 and lost == "all progress":
            assert self._helper is not None
            os.kill(self._helper.pid, signal.SIGSTOP)
        answer = ask(self, *request)
        if asked == 3 and lost == "the answer":
            self.close()
            raise BrokenPipeError(lost)
        return answer

    monkeypatch.setattr(Aside, "ask", interrupted)
    asyncio.run(_write_aside(folder))
    assert asked == (4 if lost == "nothing" else 3)
    store = opened(folder)
    assert store.index.changes == 0
    for end in (b"many/5", b"\x00"):
        assert store.index.count(b"\x00", end) == len(store.index.range(b"\x00", end))
    compare_with_a_new_index(store)


@pytest.mark.slow
def test_another_process_does_not_write_to_a_file_that_was_replaced(folder: Path) -> None:
    asyncio.run(_replace_database(folder))
    store = opened(folder)
    assert store.index.changes == 0
    compare_with_a_new_index(store)


async def _replace_database(folder: Path) -> None:
    """Write many keys to two databases, of which the second takes the place of the first."""
    other = folder.with_name("other")
    shutil.copytree(folder, other)
    backend = Backend(folder / "kvorum.mdb", loop=asyncio.get_running_loop())
    store = Store(backend, Attached(5))
    backend.on_replace = store.restore
    store.restore()
    store.indexer.use_process()
    for prefix in (b"first/%d", b"second/%d"):
        txn = store.write()
        for number in range(indexer.MANY):
            txn.put(prefix % number, b"", NO_LEASE)
        txn.end()
        store.changes.clear()
        await store.indexer.write()
        if prefix == b"first/%d":
            await backend.replace(other / "kvorum.mdb")
    backend.close()


@pytest.mark.parametrize("lost", ["", "superseded", "forget"])
@pytest.mark.slow
def test_another_process_compacts_the_index(
    folder: Path, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    ask, asked = IndexWriter.ask, []

    def interrupted(self: IndexWriter, name: str, *arguments: Any) -> Any:
        asked.append(name)
        if name == lost:
            raise BrokenPipeError(lost)
        return ask(self, name, *arguments)

    monkeypatch.setattr(IndexWriter, "ask", interrupted)
    monkeypatch.setattr(indexer, "LARGE", 0)
    asyncio.run(_compact_aside(folder))
    assert set(asked) == {"superseded", "forget"}
    check(folder)


async def _compact_aside(folder: Path) -> None:
    store = Store(Backend(folder / "kvorum.mdb", loop=asyncio.get_running_loop()), Attached(5))
    store.restore()
    store.indexer.use_process()
    await carried_out(store.compact(store.rev - 5), batch_limit=20, sleep=0)
    store.backend.close()


async def _write_aside(folder: Path) -> None:
    """Have another process write more keys than there are in two parts."""
    store = Store(Backend(folder / "kvorum.mdb", loop=asyncio.get_running_loop()), Attached(5))
    store.restore()
    store.indexer.use_process()
    txn = store.write()
    for number in range(2 * stored.PART + 1):
        txn.put(b"many/%d" % number, b"", NO_LEASE)
    txn.end()
    await store.indexer.write()
    store.backend.close()


def test_a_compaction_that_the_index_has_not_seen(tmp_path: Path) -> None:
    """A release without such an index has written to the database meanwhile."""
    store = opened(tmp_path)
    for _ in range(3):
        store.put(b"a", b"", NO_LEASE)
    store.put(b"b", b"", NO_LEASE)
    write(store)
    old = (tmp_path / "index.mdb").read_bytes()
    txn = store.write()
    txn.delete_range(b"a", b"")
    txn.end()
    store.put(b"b", b"", NO_LEASE)
    carry_out(store.compact(7))
    store.backend.close()
    (tmp_path / "index.mdb").write_bytes(old)
    store = opened(tmp_path)
    assert store.index.range(*ALL) == [rev_key(7)]
    store.backend.close()
