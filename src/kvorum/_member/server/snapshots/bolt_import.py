"""Converts etcd databases (bbolt files) to Kvorum databases (LMDB files). They come from a data
directory written by etcd, or from a leader that runs etcd.

The original is kept. The log and the ``.snap`` files need no conversion, because Kvorum uses etcd's
formats for them.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvorum._common.fsync import durable_rename
from kvorum._common.log import get_logger
from kvorum._member.backend import Bucket
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.file_names import BOLT_FILE_NAME
from kvorum._member.server.apply.meta_bucket import CONSISTENT_INDEX_KEY
from kvorum._member.server.errors import BadDataDirectoryError

RETIRED_BOLT_FILE_NAME: Final = "db.old"
"""The name of etcd's database once Kvorum has taken over."""

_PROGRESS_STEPS: Final = 10
"""Number of log lines that show the progress of one conversion."""
_PROGRESS_MIN_BYTES: Final = 64 << 20
"""Smaller files are converted so quickly that no progress is logged. In bytes."""

lg = get_logger()


class BoltImportAbortedError(Exception):
    """Raised when the conversion is aborted because the member is stopping."""


def import_bolt_database(
    source: Path, target: Path, *, should_stop: Callable[[], bool] = lambda: False
) -> None:
    """Copy the bbolt file ``source`` to a new LMDB file ``target``. This blocks for a few seconds
    per gigabyte. It stops soon after ``should_stop`` has returned true.

    The target gets its name once it is complete. If the conversion fails, there is no target.

    Raises:
        BadDataDirectoryError: the source is corrupt, or contains something that etcd never writes.
        BackendError: the target cannot be written.
        BoltImportAbortedError: ``should_stop`` has returned true.
    """
    # Needed only for etcd databases.
    from kvorum._member.snap.bolt_convert import convert_bolt_to_backend, remove_partial_database
    from kvorum._wire.bolt.errors import BoltError

    assert source != target, source
    temp_path = target.with_name(target.name + ".import")
    # An earlier conversion may have been interrupted.
    remove_partial_database(temp_path)
    lg.info("converting etcd's database", source=str(source), target=str(target))
    try:
        entries = convert_bolt_to_backend(source, temp_path, _ProgressLogger(source, should_stop))
    except BoltError as error:
        raise BadDataDirectoryError(f"cannot convert etcd's database: {error}") from error
    durable_rename(temp_path, target)
    lg.info("converted etcd's database; the original was kept", entries=entries)


def retire_bolt_database(snap_dir: Path) -> None:
    """Rename etcd's database, which is out of date from now on. Backup jobs that copy it must fail,
    instead of saving the same old data every day. Raises OSError."""
    database = snap_dir / BOLT_FILE_NAME
    retired = snap_dir / RETIRED_BOLT_FILE_NAME
    if not database.exists():
        return
    if retired.exists() and not read_bolt_applied_index(database):
        database.unlink()  # etcdutl creates an empty file if it finds none
    else:
        durable_rename(database, retired)


def read_bolt_applied_index(path: Path) -> int:
    """Return the consistent index of etcd's database, or 0 if it cannot be read."""
    from kvorum._member.snap.bolt_backend_reader import BoltView
    from kvorum._wire.bolt.errors import BoltError
    from kvorum._wire.bolt.reader import BoltFile

    try:
        with BoltFile(path) as file:
            stored = BoltView(file).get(Bucket.META, CONSISTENT_INDEX_KEY)
    except (BoltError, OSError):
        return 0
    return int.from_bytes(stored or b"", "big")


def convert_if_bolt(
    received: Path, converted: Path, *, should_stop: Callable[[], bool] = lambda: False
) -> Path:
    """Return the path of a received database in Kvorum's format. If the sender runs Kvorum, this is
    ``received`` itself. An etcd database is first converted to ``converted``.
    `import_bolt_database` lists the errors."""
    if is_lmdb_file(received):
        return received
    import_bolt_database(received, converted, should_stop=should_stop)
    return converted


class _ProgressLogger:
    """Logs the progress of converting a large file, and aborts the conversion when the member
    stops."""

    def __init__(self, source: Path, should_stop: Callable[[], bool]) -> None:
        self._source = source
        self._should_stop = should_stop
        self._last_logged_step = 0

    def __call__(self, done: int, total: int) -> None:
        # The thread cannot be canceled from outside.
        if self._should_stop():
            raise BoltImportAbortedError
        step = done * _PROGRESS_STEPS // total
        if total >= _PROGRESS_MIN_BYTES and step > self._last_logged_step:
            self._last_logged_step = step
            lg.info(
                "converting etcd's database",
                source=str(self._source),
                percent=100 * step // _PROGRESS_STEPS,
                bytes=done,
                total_bytes=total,
            )
