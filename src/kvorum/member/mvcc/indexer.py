"""Writes the index to its file, and rebuilds the file if it is lost.

The file lags behind. The missing changes are in memory, and after a restart they are read from the
records. Two conditions must therefore hold at all times, even after a power failure:

- The index contains nothing that is missing from the records. Therefore a layer is written only
  after its records have been committed.
- A compaction deletes a record only if the index on disk knows the revision after it. Otherwise, a
  restart would find a key at a revision that no longer exists. Therefore the index is written
  before a compaction deletes anything.

Both files contain an ID that shows that they belong together (`ownership`). Long operations are
split into steps, and others can write to the file between two steps.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import google_crc32c

from kvorum.common.log import get_logger
from kvorum.common.types import RevKey
from kvorum.member.backend import Bucket, DamagedFile, SortedRevisions, ViewLostError
from kvorum.member.backend.bucket import INDEX_OWNER
from kvorum.member.backend.derived import new_id
from kvorum.member.backend.hash import with_pauses
from kvorum.member.backend.view import take_bounded
from kvorum.member.mvcc.index import LayeredIndex, Mismatch
from kvorum.member.mvcc.layer import Layer
from kvorum.member.mvcc.ownership import NOBODY, Ownership, decode
from kvorum.member.mvcc.revision import main_of
from kvorum.member.mvcc.stored import (
    FORGETFUL,
    TABLES,
    Reached,
    StoredIndex,
    forget,
    own,
    parts_written,
    save,
    superseded,
)
from kvorum.member.mvcc.tree import TreeSet
from kvorum.member.mvcc.writer import IndexWriter, compact

if TYPE_CHECKING:
    from kvorum.member.mvcc.store import Store

WRITE_AT: Final = 30_000
"""The number of changes in memory at which the index is written. A restart must read as many
records, which takes about 0.1 s."""
MAX_WAITING: Final = 4 * WRITE_AT
"""The maximum number of changes that can wait for a running write. Beyond that, no more are
accepted. Writing them takes about two seconds, and no client should wait much longer than that."""
MADE_AT_ONCE: Final = 10 * WRITE_AT
"""The number of changes to write at a time while the whole index is being rebuilt. Each write of
keys in random order rewrites most of the file's pages."""
MANY: Final = 10_000
"""For fewer changes than this, starting another process takes longer than writing them."""
LARGE: Final = 16 << 20
"""If the file has at least this size in bytes, another process handles the steps of a
compaction."""
_CHUNK: Final = 1000
_FREED: Final = 4000
"""How many keys and revisions are freed at a time."""

T = TypeVar("T")
lg = get_logger(__name__)


class Indexer:
    """Manages the file that contains most of a store's index."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._backend = store.backend
        self._file = store.backend.derived
        self._file.is_late = lambda: store.index.changes >= WRITE_AT
        self._writer: IndexWriter | None = None
        self._owner = NOBODY
        """The ID of the database, which is written to the index with the next write."""
        self._owned = False  # whether both files have the ID, and the former one is no longer valid

    def use_process(self) -> None:
        """Use another process for future writes to the file.

        It keeps running until `rest` is called.
        """
        self._writer = IndexWriter(self._file)

    async def rest(self) -> None:
        """Stop the other process until there is something to write again."""
        if self._writer is not None:
            await self._backend.to_the_end(self._rest(self._writer))

    async def _rest(self, writer: IndexWriter) -> None:
        async with self._file.lock:
            await self._file.in_thread(writer.close)

    # Startup

    def restore(self, finished: int, scheduled: int) -> None:
        """Open the index of the store, and read the records that it lacks.

        `finished` is the revision of the last compaction that has deleted all its records, and
        `scheduled` that of the last one that may have deleted some.
        """
        try:
            self._restore(finished, scheduled)
        except (Mismatch, DamagedFile) as error:
            lg.warn("the index does not match the database", error=str(error))
            self._begin_anew()
            self._restore(finished, scheduled)
        self._file.spare.unlink(missing_ok=True)

    def _restore(self, finished: int, scheduled: int) -> None:
        ownership = decode(self._backend.get(Bucket.META, INDEX_OWNER))
        self._owner = ownership.id
        self._read(self._opened(finished, ownership), finished, scheduled)
        self._store.attach_keys()
        self._change_owner()

    def _change_owner(self) -> None:
        """Give the database a new ID.

        The index gets it with the next write, which follows a commit. Until then, the database
        still accepts the index with the old ID.
        """
        stored, self._owner, self._owned = self._store.index.stored, new_id(), False
        former = NOBODY if stored is None else stored.owner()
        ownership = Ownership(self._owner, former, self._file.writes())
        self._backend.put(Bucket.META, INDEX_OWNER, ownership.encode())

    async def own(self) -> None:
        """Make the database accept the index only with the new ID, and no longer with the former
        one.

        Raises BackendError if this cannot be written, and ViewLostError if the store's content is
        replaced in the meantime.
        """
        index, owner = self._store.index, self._owner
        if index.stored is None or self._owned:
            return
        # If the member is killed after this commit, the database still accepts the index in its
        # current state.
        await self._backend.commit()
        write = partial(self._file.write, partial(own, owner=owner))
        await self._backend.to_the_end(self._step(index, write))
        self._backend.put(Bucket.META, INDEX_OWNER, Ownership(owner, owner).encode())
        self._owned = True

    def _opened(self, finished: int, ownership: Ownership) -> bytes:
        """Open the index if it belongs to the database.

        Return the last revision that it contains.
        """
        store = self._store
        # If one index does not match, there may be another one, received from a leader.
        while self._file.open(TABLES):
            stored = StoredIndex(self._file.view())
            reached = stored.reached()
            if (
                reached
                and ownership.covers(reached[0].owner, self._file.writes())
                and all(self._is_ours(each, finished) for each in reached)
            ):
                store.index = LayeredIndex(stored, doubtful=reached[-1].last)
                store.largest = reached[0].largest
                return reached[0].last
            lg.warn("the index does not belong to the database", path=str(self._file.path))
            self._begin_anew()
        return b""

    def _is_ours(self, reached: Reached, finished: int) -> bool:
        """Whether the index was built from these records.

        If there was a compaction after the last revision in the index, records that it needs are
        missing.
        """
        record = self._backend.get_revision(reached.last)
        return record is not None and _crc(record) == reached.crc and finished <= reached.main

    def _begin_anew(self) -> None:
        self._file.remove()
        self._store.index = LayeredIndex()
        self._store.largest = 0

    def _read(self, last: bytes, finished: int, scheduled: int) -> None:
        """Read the records after the revision `last`. Raises CorruptError if some are missing."""
        store, count = self._store, 0
        records = store.records_after(last, store.rev, max(finished, scheduled))
        with _no_collection():
            while chunk := take_bounded(records, _CHUNK):
                count += len(chunk)
                store.largest = max(store.largest, store.index.replay(chunk, doubted=bool(last)))
                if store.index.changes >= MADE_AT_ONCE:
                    rev, record = chunk[-1]
                    # This also covers everything that compactions have deleted until now.
                    main = max(main_of(rev), finished)
                    reached = Reached(RevKey(rev), _crc(record), main, store.largest, self._owner)
                    self._write_now(reached)
                    self._tell(main_of(rev))
        # An index without these records would hide that their keys are lost.
        if not last and count < self._backend.count_revisions():
            raise self._backend.broken("some of its records are missing")

    def _tell(self, main: int) -> None:
        newest = main_of(self._backend.last_revision() or b"")
        lg.info("building the index", revision=main, newest_revision=newest)

    # Writing

    def write_now(self) -> None:
        """Write the current content of the index in this thread.

        All records must have been committed.
        """
        if self._store.index.changes:
            self._write_now(self._reached())

    def _write_now(self, reached: Reached) -> None:
        index = self._store.index
        layer = index.freeze()
        self._save(layer, reached, paced=False)
        index.landed(StoredIndex(self._file.view()))

    async def write(self) -> None:
        """Write the current content of the index, and wait until it is on disk.

        Raises BackendError.
        """
        await self._backend.to_the_end(self._write())

    async def _write(self) -> None:
        async with self._file.lock:
            index = self._store.index
            if not index.changes:
                return
            reached = self._reached()
            layer = index.freeze()
            await self._backend.commit()
            await self._file.in_thread(partial(self._save, layer, reached, paced=True))
            assert index is self._store.index, "the index was replaced while it was written"
            index.landed(StoredIndex(self._file.view()))
            await self._let_go(layer)

    def _reached(self) -> Reached:
        """Return what the index currently covers."""
        store = self._store
        assert not store.writing, "a transaction is open"
        last = RevKey(self._backend.last_revision() or b"")
        record = self._backend.get_revision(last) or b""
        return Reached(last, _crc(record), store.rev, store.largest, self._owner)

    def _save(self, layer: Layer, reached: Reached, *, paced: bool) -> None:
        """Write a layer to the file, creating the file if necessary."""
        if self._store.index.stored is None:
            self._file.create(TABLES)
        done = 0
        if paced and self._writer is not None and len(layer) >= MANY:
            try:
                for _ in range(self._writer.begin(layer, reached)):
                    self._file.check_open()
                    self._writer.ask("write")
                return
            except OSError as error:
                self._file.check_open()  # which would have stopped the process
                lg.warn("the process that writes the index has failed", error=error)
            done = self._file.read(partial(parts_written, mark=self._writer.mark))
        for saving in save(layer, reached, self._file.pace(paced))[done:]:
            self._file.write(saving, paced=paced)

    async def _let_go(self, layer: Layer) -> None:
        """Free the memory of a layer in steps, because freeing it all at once would block
        everything else."""
        # The sets cannot be emptied in steps. But freeing them is fast while other objects still
        # refer to their keys.
        layer.names = layer.dead = TreeSet()
        for changes in (layer.older, layer.newest):
            # A list can free many items at a time, but a dictionary only one or all of them.
            held = [*changes, *changes.values()]
            changes.clear()
            while held:
                del held[-_FREED:]
                await self._backend.pause(0)

    # Compactions and hashes

    async def superseded(self, main: int, border: int) -> SortedRevisions:
        """Write the index, and find the revisions up to `border` that a compaction at `main` need
        not keep.

        See `stored.superseded`. Raises ViewLostError if the store's content is replaced in the
        meantime.
        """
        await self.write()
        await self.own()
        index, found = self._store.index, SortedRevisions(self._file.path.parent)
        start: bytes | None = None if index.stored is None else b""
        while start is not None:
            find = partial(self._find_some, found, start, main, border)
            start = await self._backend.to_the_end(self._step(index, find))
        await self.rest()
        await self._backend.in_thread(lambda: found.sort(with_pauses))
        return found

    def _find_some(
        self, found: SortedRevisions, start: bytes, main: int, border: int
    ) -> bytes | None:
        some, after = self._compact(superseded.__name__, start, main, border)
        found.add(some)
        return after  # type: ignore[no-any-return] # as `superseded` does

    def _compact(self, name: str, *arguments: Any) -> Any:
        """Run one step of a compaction. See `writer.compact`."""
        if self._writer is not None and self._file.path.stat().st_size >= LARGE:
            try:
                return self._writer.ask(name, *arguments)
            except OSError as error:
                self._file.check_open()
                lg.warn("the process that compacts the index has failed", error=error)
                self._file.forget_dead_readers()
        return compact(self._file, name, *arguments, paced=True)

    async def forget(self, main: int) -> None:
        """Remove from the index what a compaction has deleted. The deletions must be on disk."""
        index = self._store.index
        for name in FORGETFUL if index.stored is not None else ():
            start: bytes | None = b""
            while start is not None:
                work = partial(self._compact, forget.__name__, name, start, main)
                start = await self._backend.to_the_end(self._step(index, work))
        index.forget(main)
        await self.rest()

    async def _step(self, index: LayeredIndex, work: Callable[[], T]) -> T:
        """Run ``work`` in the file's thread, and use the new state of the file after it."""
        async with self._file.lock:
            if index is not self._store.index:
                raise ViewLostError(f"{self._file.path} was replaced")
            result = await self._file.in_thread(work)
            index.stored = StoredIndex(self._file.view())
            return result


def _crc(record: bytes) -> int:
    return int(google_crc32c.value(record))


@contextmanager
def _no_collection() -> Iterator[None]:
    """Disable the garbage collector, which would scan a million new objects again and again."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()
