"""Tests for recovery from a missing, corrupt, or stale index file.

Startup must always produce the same index as a full rebuild from the records.
"""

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

from harness.compaction_runner import run_compaction, run_compaction_sync
from harness.lessor_helpers import list_lease_keys
from harness.random_seeds import parametrize_seeds
from harness.store_steps import (
    list_revisions,
)
from kvorum._common import worker_processes
from kvorum._common.types import KeyValuePair, LeaseID, RevKey
from kvorum._member.backend import (
    Backend,
    BackendError,
    CorruptIndexFileError,
    database,
    derived_index_file,
)
from kvorum._member.mvcc.index import disk_index, file_manager
from kvorum._member.mvcc.index.index_subprocess import SubprocessIndexWriter
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.mvcc.store import Store

NO_LEASE: Final = LeaseID(0)
FULL_RANGE: Final = (b"\x00", b"\x00")
KEYS: Final = [*(b"%03d" % number for number in range(200)), b"long" * 200, b"long" * 201]


def open_store(data_dir: Path) -> Store:
    store = Store(Backend(data_dir / "kvorum.mdb"))
    store.restore()
    return store


def apply_random_writes(store: Store, rng: random.Random, count: int) -> None:
    for _ in range(count):
        key = rng.choice(KEYS)
        if rng.random() < 0.8:
            store.put(key, b"%d" % rng.randrange(99), LeaseID(rng.choice([0, 5])))
        else:
            txn = store.begin_write()
            txn.delete_key(key)
            txn.end()
    store.changes.clear()


def flush_index(store: Store) -> None:
    store.backend.commit_now()
    store.index_manager.flush_blocking()


def dump_index(store: Store) -> list[object]:
    """Return the contents of the index at every readable revision."""
    index = store.index
    revs = range(max(store.compact_rev, 1), store.rev + 1)
    return [
        store.rev,
        list_lease_keys(store, 5),
        list_revisions(index, *FULL_RANGE),
        index.count(*FULL_RANGE),
        *(list_revisions(index, *FULL_RANGE, rev) for rev in revs),
    ]


def check_recovery(data_dir: Path) -> None:
    """Check that the index after startup matches one that is rebuilt from scratch, and that later
    writes survive a restart."""
    rebuild_dir = data_dir / "bare"
    rebuild_dir.mkdir()
    shutil.copy(data_dir / "kvorum.mdb", rebuild_dir)
    store = open_store(rebuild_dir)
    expected = dump_index(store)
    store.backend.close()
    store = open_store(data_dir)
    assert dump_index(store) == expected
    apply_random_writes(store, random.Random(1), 20)
    flush_index(store)
    expected = dump_index(store)
    store.backend.close()
    store = open_store(data_dir)
    assert store.index.disk is not None
    assert store.index.unflushed_changes == 0
    assert dump_index(store) == expected
    store.backend.close()


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """Return the data directory of a stopped member whose index lags behind its records."""
    data_dir = tmp_path / "member"
    data_dir.mkdir()
    populate_data_dir(data_dir, 7)
    return data_dir


def populate_data_dir(data_dir: Path, seed: int) -> None:
    store, rng = open_store(data_dir), random.Random(seed)
    apply_random_writes(store, rng, 300)
    flush_index(store)
    apply_random_writes(store, rng, 100)
    store.backend.commit_now()
    run_compaction_sync(store.compact(250))
    apply_random_writes(store, rng, 50)
    store.backend.close()


def make_truncator(fraction: float) -> Callable[[Path], None]:
    def truncate_file(path: Path) -> None:
        os.truncate(path, int(path.stat().st_size * fraction))

    return truncate_file


def make_overwriter(offset: int, data: bytes) -> Callable[[Path], None]:
    def overwrite_bytes(path: Path) -> None:
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(data)

    return overwrite_bytes


CORRUPTIONS: Final[dict[str, Callable[[Path], None]]] = {
    "none": lambda path: None,
    "missing": Path.unlink,
    "empty": make_truncator(0),
    "truncated in the first page": lambda path: os.truncate(path, 100),
    "truncated in the middle": make_truncator(0.5),
    "without its last page": lambda path: os.truncate(path, path.stat().st_size - 4096),
    "not LMDB": lambda path: path.write_text("none") and None,
    "corrupt header": make_overwriter(16, b"\xff\xff"),
    "both meta pages zeroed": make_overwriter(0, bytes(8192)),
}


@pytest.mark.slow
@pytest.mark.parametrize("corruption", CORRUPTIONS)
def test_startup_recovers_from_corrupt_index_file(data_dir: Path, corruption: str) -> None:
    CORRUPTIONS[corruption](data_dir / "index.mdb")
    check_recovery(data_dir)


def probe_keys(store: Store) -> list[object]:
    """Return the results of a lookup, a count, and a put for every key."""
    index, last = store.index, (1 << 40).to_bytes(8, "big")
    order = random.Random(5).sample(KEYS, len(KEYS))
    revs = [RevKey(last + b"_" + sub.to_bytes(8, "big")) for sub in range(len(order))]
    return [
        [index.current_revision(key) for key in order],
        [index.count(key, b"\x00") for key in order],
        [index.put(key, rev, 1 << 40, 0) for key, rev in zip(order, revs, strict=True)],
    ]


@pytest.mark.slow
def test_bit_flip_never_causes_wrong_results(data_dir: Path) -> None:
    """A flipped bit is either harmless or detected. If it is detected, the index file is rebuilt at
    the next startup."""
    store = open_store(data_dir)
    flush_index(store)
    store.backend.close()
    original, rng = (data_dir / "index.mdb").read_bytes(), random.Random(4)
    detected: list[str] = []
    store = open_store(data_dir)
    expected = [dump_index(store), probe_keys(store)]
    store.backend.close()
    for _ in range(25):
        corrupted = bytearray(original)
        corrupted[rng.randrange(8192, len(original))] ^= 1 << rng.randrange(8)
        (data_dir / "index.mdb").write_bytes(corrupted)
        store = open_store(data_dir)  # corruption found here triggers an immediate rebuild
        try:
            assert [dump_index(store), probe_keys(store)] == expected
        except CorruptIndexFileError as error:
            detected.append(str(error))
            store.backend.close()
            store = open_store(data_dir)
            assert [dump_index(store), probe_keys(store)] == expected
        store.backend.close()
    assert detected
    assert all("index.mdb was damaged, and the next start" in text for text in detected)


def test_bit_flip_is_detected_among_many_rows(tmp_path: Path) -> None:
    """The rows of a range are verified with a single checksum."""
    rows = [(b"%05d" % number, b"value %05d" % number + bytes(number % 7)) for number in range(300)]
    file = derived_index_file.KeyIndexFile(tmp_path / "rows.mdb", None, lambda error: None)
    file.create(["some"])
    file.write(lambda tables: tables["some"].put(rows))

    def read_rows() -> list[KeyValuePair]:
        columns = file.read(lambda tables: tables["some"].read_rows(b"0", None, len(rows)))
        return list(zip(*columns, strict=True))

    assert read_rows() == rows
    # Keep the file open, because it is unlinked as soon as corruption is detected.
    with file.path.open("r+b") as raw_file:
        original = raw_file.read()
        offsets = [original.index(b"value %05d" % number) for number in (0, 150, 299)]
        for offset in offsets:
            os.pwrite(raw_file.fileno(), b"w", offset)
            with pytest.raises(CorruptIndexFileError, match="a wrong checksum"):
                read_rows()
            os.pwrite(raw_file.fileno(), b"v", offset)
    assert read_rows() == rows
    file.close()


def test_startup_recovers_from_other_members_index_file(data_dir: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    populate_data_dir(other, 8)
    shutil.copy(other / "index.mdb", data_dir / "index.mdb")
    check_recovery(data_dir)


@pytest.mark.slow
@pytest.mark.parametrize("corruption", CORRUPTIONS)
def test_index_file_from_leader_is_used_only_if_intact(data_dir: Path, corruption: str) -> None:
    """An intact index from the leader replaces the local one, which no longer matches the
    database."""
    (data_dir / "index.mdb").rename(data_dir / "received-index.mdb")
    CORRUPTIONS[corruption](data_dir / "received-index.mdb")
    (data_dir / "index.mdb").write_text("that of the former database")
    store = open_store(data_dir)
    assert (store.index.disk is not None) == (corruption == "none")
    store.backend.close()
    assert not (data_dir / "received-index.mdb").exists()
    check_recovery(data_dir)


def test_startup_recovers_from_unrelated_database_as_index_file(data_dir: Path) -> None:
    shutil.copy(data_dir / "kvorum.mdb", data_dir / "index.mdb")
    check_recovery(data_dir)


@pytest.mark.parametrize("compacted", [False, True])
@pytest.mark.slow
def test_startup_recovers_from_stale_index_file(
    data_dir: Path, tmp_path: Path, compacted: bool
) -> None:
    """If the database has been compacted since the index file was written, the index refers to
    records that no longer exist."""
    shutil.copy(data_dir / "index.mdb", tmp_path / "old")
    store, rng = open_store(data_dir), random.Random(3)
    apply_random_writes(store, rng, 200)
    flush_index(store)
    if compacted:
        run_compaction_sync(store.compact(store.rev))
    store.backend.close()
    shutil.copy(tmp_path / "old", data_dir / "index.mdb")
    check_recovery(data_dir)


def test_startup_recovers_from_index_newer_than_database(data_dir: Path, tmp_path: Path) -> None:
    shutil.copy(data_dir / "kvorum.mdb", tmp_path / "old")
    store = open_store(data_dir)
    apply_random_writes(store, random.Random(3), 200)
    flush_index(store)
    store.backend.close()
    shutil.copy(tmp_path / "old", data_dir / "kvorum.mdb")
    check_recovery(data_dir)


@pytest.mark.interpreted_only
def test_interrupted_rebuild_resumes(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large database is indexed in batches, so an interrupted rebuild resumes where it
    stopped."""
    store = open_store(data_dir)
    expected = dump_index(store)
    store.backend.close()
    (data_dir / "index.mdb").unlink()
    monkeypatch.setattr(file_manager, "REBUILD_FLUSH_CHANGES", 20)
    monkeypatch.setattr(file_manager, "_RECORDS_PER_CHUNK", 10)
    replay, replayed = LayeredIndex.replay_records, [0]

    def interrupted_replay(
        index: LayeredIndex, records: list[KeyValuePair], *, verify: bool
    ) -> int:
        replayed[0] += len(records)
        if replayed[0] == 100:
            raise KeyboardInterrupt
        return replay(index, records, verify=verify)

    monkeypatch.setattr(LayeredIndex, "replay_records", interrupted_replay)
    partial_store = Store(Backend(data_dir / "kvorum.mdb"))
    with pytest.raises(KeyboardInterrupt):
        partial_store.restore()
    partial_store.backend.close()
    before = replayed[0]
    store = open_store(data_dir)
    assert dump_index(store) == expected
    assert replayed[0] - before <= len(store.backend.range("key", b"", None)) - 80
    store.backend.close()


def test_missing_record_is_reported_as_database_corruption(data_dir: Path) -> None:
    """The index refers to a record that is missing from the database. There is no reason to
    distrust the index, so the error reports that the database is corrupt."""
    store = open_store(data_dir)
    flush_index(store)
    store.backend.delete_revisions([list_revisions(store.index, *FULL_RANGE)[0]])
    with pytest.raises(BackendError, match=r"is damaged: .* has no record"):
        store.read_record(list_revisions(store.index, *FULL_RANGE)[0])
    store.backend.close()


@pytest.mark.realtime
@pytest.mark.interpreted_only
@parametrize_seeds(12)
def test_index_recovers_from_crash_at_any_point(tmp_path: Path, seed: int) -> None:
    """Crash the process at a random point while it is updating the database and the index file,
    either during a write or between two writes."""
    rng = random.Random(seed)
    pid = os.fork()
    if pid == 0:
        try:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            asyncio.run(_run_until_crash(tmp_path, rng))
        finally:
            os._exit(99)
    _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 2
    check_recovery(tmp_path)


async def _run_until_crash(data_dir: Path, rng: random.Random) -> None:
    """Write, compact, and flush the index in a loop, and exit at a random step."""
    steps_left = rng.randrange(5, 200)
    disk_index.KEYS_PER_TXN = 7

    def add_crash_point(method: Callable[..., object]) -> Callable[..., object]:
        def call_or_crash(*args: object, **options: object) -> object:
            nonlocal steps_left
            steps_left -= 1
            if steps_left == 0:
                os._exit(2)
            return method(*args, **options)

        return call_or_crash

    for cls, names in (
        (derived_index_file.ChecksummedIndexTable, ("put", "delete")),
        (derived_index_file.KeyIndexFile, ("_run_transaction", "_extend_file", "refresh_view")),
        (database.Database, ("write", "_compute_sizes")),
    ):
        for name in names:
            setattr(cls, name, add_crash_point(getattr(cls, name)))
    store = Store(Backend(data_dir / "kvorum.mdb", loop=asyncio.get_running_loop()))
    store.restore()
    while True:
        apply_random_writes(store, rng, 30)
        if rng.random() < 0.5:
            await store.index_manager.flush()
        if rng.random() < 0.5:
            await run_compaction(
                store.compact(store.rev - rng.randrange(9)), batch_limit=20, sleep=0
            )


def compare_with_rebuilt_index(store: Store) -> None:
    revs, data_dir = list_revisions(store.index, *FULL_RANGE), store.backend.path.parent
    store.backend.close()
    (data_dir / "index.mdb").unlink()
    store = open_store(data_dir)
    assert list_revisions(store.index, *FULL_RANGE) == revs
    store.backend.close()


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["nothing", "the request", "the response", "all progress"])
def test_flush_survives_subprocess_failure(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    """If the subprocess exits or hangs between two batches, the member writes the remaining batches
    itself.

    A batch must never be written twice, because its keys would then be counted twice.
    """
    real_call, call_count = SubprocessIndexWriter.call, 0
    monkeypatch.setattr(worker_processes, "STALL_TIMEOUT_SECONDS", 1.0)
    monkeypatch.setattr(worker_processes, "POLL_INTERVAL_SECONDS", 0.1)

    def faulty_call(self: SubprocessIndexWriter, *request: Any) -> Any:
        nonlocal call_count
        call_count += request[0].__name__ in {"start_write", "write"}
        if call_count == 3 and lost == "the request":
            self.kill()
        if call_count == 3 and lost == "all progress":
            assert self.worker.process is not None
            os.kill(self.worker.process.pid, signal.SIGSTOP)
        response = real_call(self, *request)
        if call_count == 3 and lost == "the response":
            self.close()
            raise BrokenPipeError(lost)
        return response

    monkeypatch.setattr(SubprocessIndexWriter, "call", faulty_call)
    asyncio.run(_flush_in_subprocess(data_dir))
    assert call_count == (4 if lost == "nothing" else 3)
    store = open_store(data_dir)
    assert store.index.unflushed_changes == 0
    for end in (b"many/5", b"\x00"):
        assert store.index.count(b"\x00", end) == len(list_revisions(store.index, b"\x00", end))
    compare_with_rebuilt_index(store)


@pytest.mark.slow
def test_subprocess_does_not_write_to_replaced_file(data_dir: Path) -> None:
    asyncio.run(_replace_database(data_dir))
    store = open_store(data_dir)
    assert store.index.unflushed_changes == 0
    compare_with_rebuilt_index(store)


async def _replace_database(data_dir: Path) -> None:
    """Write and flush many keys, both before and after replacing the database."""
    other = data_dir.with_name("other")
    shutil.copytree(data_dir, other)
    backend = Backend(data_dir / "kvorum.mdb", loop=asyncio.get_running_loop())
    store = Store(backend)
    store.restore()
    store.index_manager.enable_subprocess()
    for prefix in (b"first/%d", b"second/%d"):
        txn = store.begin_write()
        for number in range(file_manager.SUBPROCESS_MIN_CHANGES):
            txn.put(prefix % number, b"", NO_LEASE)
        txn.end()
        store.changes.clear()
        await store.index_manager.flush()
        if prefix == b"first/%d":
            await backend.replace(other / "kvorum.mdb", store.restore)
    backend.close()


@pytest.mark.parametrize("failing_call", ["", "scan_superseded_revisions", "prune_compacted_rows"])
@pytest.mark.slow
def test_compaction_survives_subprocess_failure(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, failing_call: str
) -> None:
    real_call, calls = SubprocessIndexWriter.call, []

    def faulty_call(self: SubprocessIndexWriter, job: Any, step: Any, *, writes: bool) -> Any:
        name = step.func.__name__
        calls.append(name)
        if name == failing_call:
            raise BrokenPipeError(failing_call)
        return real_call(self, job, step, writes=writes)

    monkeypatch.setattr(SubprocessIndexWriter, "call", faulty_call)
    monkeypatch.setattr(file_manager, "SUBPROCESS_MIN_FILE_BYTES", 0)
    asyncio.run(_compact_in_subprocess(data_dir))
    assert set(calls) == {"scan_superseded_revisions", "prune_compacted_rows"}
    check_recovery(data_dir)


async def _compact_in_subprocess(data_dir: Path) -> None:
    store = Store(Backend(data_dir / "kvorum.mdb", loop=asyncio.get_running_loop()))
    store.restore()
    store.index_manager.enable_subprocess()
    await run_compaction(store.compact(store.rev - 5), batch_limit=20, sleep=0)
    store.backend.close()


async def _flush_in_subprocess(data_dir: Path) -> None:
    """Flush more than two batches of keys in the subprocess."""
    store = Store(Backend(data_dir / "kvorum.mdb", loop=asyncio.get_running_loop()))
    store.restore()
    store.index_manager.enable_subprocess()
    txn = store.begin_write()
    for number in range(2 * disk_index.KEYS_PER_TXN + 1):
        txn.put(b"many/%d" % number, b"", NO_LEASE)
    txn.end()
    await store.index_manager.flush()
    store.backend.close()


def test_corrupt_last_record_does_not_prevent_flush(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    store.put(b"key", b"intact value", NO_LEASE)
    store.backend.commit_now()
    path = store.backend.path
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(b"intact value"))
        for letter in (b"X", b"i"):  # the second write is the repair
            os.pwrite(file.fileno(), letter, file.tell())
            store.index_manager.flush_blocking()
    store.backend.close()
    store = open_store(tmp_path)
    assert b"intact value" in (store.get(b"key") or b"")
    store.backend.close()


def test_startup_recovers_from_index_that_missed_compaction(tmp_path: Path) -> None:
    """The database was modified and compacted without the index file being updated."""
    store = open_store(tmp_path)
    for _ in range(3):
        store.put(b"a", b"", NO_LEASE)
    store.put(b"b", b"", NO_LEASE)
    flush_index(store)
    old = (tmp_path / "index.mdb").read_bytes()
    txn = store.begin_write()
    txn.delete_key(b"a")
    txn.end()
    store.put(b"b", b"", NO_LEASE)
    run_compaction_sync(store.compact(7))
    store.backend.close()
    (tmp_path / "index.mdb").write_bytes(old)
    store = open_store(tmp_path)
    assert list_revisions(store.index, *FULL_RANGE) == [encode_rev_key(7)]
    store.backend.close()
