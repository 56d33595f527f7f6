"""Opens LMDB files with the engine whose format Kvorum knows."""

from __future__ import annotations

from typing import Any, Final

import lmdb

from kvorum._common.tuning import map_large_allocations

ENGINE_VERSION: Final = 0
"""LMDB 0.9, whose pages ``lmdb_pages.py`` reads. The package also contains 1.0, which has another
file format. Its default can change with a release, or with ``LMDB_DEFAULT_LIB_VERSION``."""


def open_lmdb(path: str | bytes, **options: Any) -> lmdb.Environment:
    """Open a single file with these options of `lmdb.open`. Raises lmdb.Error."""
    # LMDB allocates 2 MiB for its list of changed pages.
    with map_large_allocations():
        return lmdb.open(path, subdir=False, lib_version=ENGINE_VERSION, **options)  # noqa: TID251
