"""Tests for the row that a table of the index remembers between lookups."""

from __future__ import annotations

import random
from pathlib import Path

from kvorum._member.backend.derived_index_file import CorruptIndexFileError, IndexFileTransaction
from kvorum._member.backend.lmdb_engine import open_lmdb


def test_repeated_lookups_see_writes_and_deletes(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    model: dict[bytes, bytes] = {}
    with (
        open_lmdb(str(tmp_path / "data.mdb"), max_dbs=1, sync=False) as env,
        env.begin(write=True) as txn,
    ):
        table = IndexFileTransaction(txn, {"t": env.open_db(b"t", txn)}, CorruptIndexFileError)["t"]
        for number in range(500):
            key, action = rng.choice([b"a", b"b", b"c"]), rng.random()
            if action < 0.3:
                model[key] = b"%d" % number
                table.put([(key, model[key])])
            elif action < 0.5:
                model.pop(key, None)
                table.delete([key])
            assert table.get(key) == model.get(key)
