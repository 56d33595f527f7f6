"""Find the records that a compaction would keep."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import lmdb

from kvorum._common.types import KeyValuePair
from kvorum._member.backend.bucket import encode_lmdb_key
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.revision import is_tombstone, main_revision
from kvorum._operations.backup.errors import DiskSpaceError


class LiveKeyIndex:
    """The latest revision of each key that exists. It is in a temporary file, because a member can
    have more keys than fit into its memory. ``check_space`` is as for `convert_to_blocks`."""

    def __init__(self, path: Path, check_space: Callable[[int, int], None]) -> None:
        self._check_space = check_space
        self._path = path
        path.unlink(missing_ok=True)
        try:
            self._env = open_lmdb(str(path), sync=False, lock=False, mode=0o600)
        except lmdb.Error as error:
            raise DiskSpaceError(f"cannot create {error}") from None

    def add(self, items: list[KeyValuePair]) -> None:
        """Add the next records of the history. Raises DiskSpaceError."""
        latest = {_encode_index_key(record): revision for revision, record in items}
        self._check_space(sum(map(len, latest)), self._path.stat().st_size)
        while True:
            try:
                return self._write(latest)
            except lmdb.MapFullError:
                self._env.set_mapsize(2 * self._env.info()["map_size"])
            except lmdb.Error as error:
                raise DiskSpaceError(f"cannot write {self._path}: {error}") from None

    def _write(self, latest: dict[bytes, bytes]) -> None:
        with self._env.begin(write=True) as txn:
            for key, revision in latest.items():
                if is_tombstone(revision):
                    txn.delete(key)
                else:
                    txn.put(key, revision)

    def select_live(self, items: list[KeyValuePair]) -> list[KeyValuePair]:
        """Return the records that were neither overwritten nor deleted."""
        with self._env.begin() as txn:
            return [item for item in items if txn.get(_encode_index_key(item[1])) == item[0]]

    def iter_revisions(self) -> Iterator[int]:
        """Yield the revisions of all keys, in no particular order."""
        with self._env.begin() as txn:
            for _, revision in txn.cursor():
                yield main_revision(revision)

    def close(self) -> None:
        self._env.close()
        self._path.unlink(missing_ok=True)


def _encode_index_key(record: bytes) -> bytes:
    # LMDB refuses empty keys, and a restored cluster starts with a record that has one.
    return encode_lmdb_key(b"/" + decode_key(record))
