"""Tests that reading a corrupt page is reported as corruption, rather than as a raw LMDB error."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvorum._member.backend.bucket import Bucket
from kvorum._member.backend.errors import CorruptDatabaseError
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.backend.read_view import ReadView


@pytest.fixture
def source(tmp_path: Path) -> Iterator[Mock]:
    """A database with a single-page table, where that page has been overwritten with zeros."""
    with open_lmdb(str(tmp_path / "data.mdb"), max_dbs=1) as env:
        db = env.open_db(b"table")
        with env.begin(write=True) as txn:
            txn.put(b"marker", b"value", db=db)
        page_size = env.stat()["psize"]
        with (tmp_path / "data.mdb").open("r+b") as file:
            file.seek(file.read().index(b"marker") // page_size * page_size)
            file.write(bytes(page_size))
        yield Mock(env=env, dbs={Bucket.KEY: db}, report_corruption=lambda error: error)


@pytest.mark.interpreted_only
def test_view_get_reports_corruption(source: Mock) -> None:
    source.fd = -1
    with ReadView(source) as view, pytest.raises(CorruptDatabaseError):
        view.get(Bucket.KEY, b"marker")
