"""Converts a database file. The copy replaces the original with one rename, once it is verified."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import zip_longest
from pathlib import Path
from typing import Final

from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.stored_formats import DATABASE, describe_later
from kvorum._hosting.provisioning.database_io import replace_atomically
from kvorum._hosting.upgrade.earlier_database import check_pages, iter_rows
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._hosting.upgrade.ownership import copy_owner_and_mode
from kvorum._member.backend import Bucket, CorruptDatabaseError
from kvorum._member.backend.bulk_load import BucketItems, write_database
from kvorum._member.backend.format_version import WITHOUT_CHECKSUMS, read_database_version
from kvorum._member.backend.mmap_control import release_mapped_pages
from kvorum._member.backend.read_view import take_size_limited_chunk

_CHUNK_ROWS: Final = 2000
_CHUNKS_PER_RELEASE: Final = 32
"""How often the copy's mapped pages are released. They would grow with the file."""


@contextmanager
def report_damage(path: Path) -> Iterator[None]:
    """Turn damage that the ``with`` block finds in a database into an UpgradeError."""
    try:
        yield
    except CorruptDatabaseError as error:
        raise UpgradeError(
            f"the database {path} is damaged, and was not converted: {error}. Repair it with the"
            " release that wrote it, replace the member, or restore a backup"
        ) from error


def is_earlier_database(path: Path) -> bool:
    """Whether a file must be converted. Raises UpgradeError if it is damaged, or from a later
    release."""
    with report_damage(path):
        version = read_database_version(path)
    if version > DATABASE.version:
        raise UpgradeError(describe_later(f"the database {path}"))
    return version < DATABASE.version


def convert_database(
    path: Path, report: Callable[[str], None], before_replace: Callable[[], None] = lambda: None
) -> None:
    """Convert a file that no other process uses. Raises UpgradeError, BackendError and OSError."""
    with report_damage(path), replace_atomically(path) as copy:
        version = read_database_version(path)
        _check_free_space(path)
        check_pages(path)
        report(f"Converting the database {path} from version {version} to {DATABASE.version}.")
        write_database(copy, _iter_batches(path, version, copy))
        _verify_copy(path, version, copy)
        copy_owner_and_mode(path, copy)
        before_replace()
    if version == WITHOUT_CHECKSUMS:
        report("Version 1 has no checksums, so only the structure of its records could be checked.")


def _check_free_space(path: Path) -> None:
    needed, free = path.stat().st_size, shutil.disk_usage(path.parent).free
    if free < needed:
        raise UpgradeError(
            f"converting {path} needs {format_byte_size(needed)} of free space, but only"
            f" {format_byte_size(free)} is free"
        )


def _iter_batches(path: Path, version: int, copy: Path) -> Iterator[BucketItems]:
    count = 0
    for bucket in Bucket:
        rows = iter_rows(path, version, bucket)
        while chunk := take_size_limited_chunk(rows, _CHUNK_ROWS):
            yield bucket, chunk
            count += 1
            if count % _CHUNKS_PER_RELEASE == 0:
                release_mapped_pages(copy.stat().st_ino)


def _verify_copy(path: Path, version: int, copy: Path) -> None:
    problem = f"the converted copy of {path} differs from it, and was deleted: check the disk"
    try:
        check_pages(copy)
        for bucket in Bucket:
            rows = iter_rows(path, version, bucket), iter_rows(copy, DATABASE.version, bucket)
            if any(original != converted for original, converted in zip_longest(*rows)):
                raise UpgradeError(problem)
    except CorruptDatabaseError as error:
        raise UpgradeError(problem) from error
