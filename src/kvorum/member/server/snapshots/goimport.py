"""Converts etcd databases (bbolt files) to Kvorum databases (LMDB files). They come from a data
directory written by etcd, or from a leader that runs etcd.

The original remains unchanged. The log and the ``.snap`` files need no conversion, because Kvorum
uses etcd's formats for them.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvorum.common.directories import durable_rename
from kvorum.common.log import get_logger
from kvorum.member.backend.image import is_image
from kvorum.member.server.errors import BadDataDirectory

GO_FILE_NAME: Final = "db"
"""The name of etcd's database in the directory ``member/snap``."""

_STEPS: Final = 10
"""Number of log lines that show the progress of one conversion."""
_LARGE: Final = 64 << 20
"""Smaller files are converted so quickly that no progress is logged. In bytes."""

lg = get_logger()


class Interrupted(Exception):
    """Raised when the conversion is aborted because the member is stopping."""


def import_go_database(
    source: Path, target: Path, *, stopping: Callable[[], bool] = lambda: False
) -> None:
    """Copy the bbolt file ``source`` to a new LMDB file ``target``. This blocks for a few seconds
    per gigabyte. It stops soon after ``stopping`` has returned true.

    The target gets its name once it is complete. If the conversion fails, there is no target.

    Raises:
        BadDataDirectory: the source is damaged, or contains something that etcd never writes.
        BackendError: the target cannot be written.
        Interrupted: ``stopping`` has returned true.
    """
    # Needed only for etcd databases.
    from kvorum.common.bolt.errors import BoltError
    from kvorum.member.snap.convert import convert_bolt, remove_partial

    assert source != target, source
    unfinished = target.with_name(target.name + ".import")
    # An earlier conversion may have been interrupted.
    remove_partial(unfinished)
    lg.info("converting etcd's database", source=str(source), target=str(target))
    try:
        entries = convert_bolt(source, unfinished, _Progress(source, stopping))
    except BoltError as error:
        raise BadDataDirectory(f"cannot convert etcd's database: {error}") from error
    durable_rename(unfinished, target)
    lg.info("converted etcd's database; the original was kept", entries=entries)


def made_usable(
    received: Path, converted: Path, *, stopping: Callable[[], bool] = lambda: False
) -> Path:
    """Return the path of a received database in Kvorum's format. If the sender runs Kvorum, this is
    ``received`` itself. An etcd database is first converted to ``converted``. `import_go_database`
    lists the errors."""
    if is_image(received):
        return received
    import_go_database(received, converted, stopping=stopping)
    return converted


class _Progress:
    """Logs the progress of converting a large file, and aborts the conversion when the member
    stops."""

    def __init__(self, source: Path, stopping: Callable[[], bool]) -> None:
        self._source = source
        self._stopping = stopping
        self._told = 0

    def __call__(self, done: int, total: int) -> None:
        # The thread cannot be cancelled from outside.
        if self._stopping():
            raise Interrupted
        step = done * _STEPS // total
        if total >= _LARGE and step > self._told:
            self._told = step
            lg.info(
                "converting etcd's database",
                source=str(self._source),
                percent=100 * step // _STEPS,
                bytes=done,
                total_bytes=total,
            )
