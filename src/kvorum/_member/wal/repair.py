"""Removes a torn record, which an interrupted write has left at the end of a log."""

from __future__ import annotations

import os
from pathlib import Path

from kvorum._common.fsync import sync_file
from kvorum._common.log import get_logger
from kvorum._member.wal import segment_names
from kvorum._member.wal.decoder import Decoder, open_segment_for_reading
from kvorum._member.wal.errors import UnexpectedEOFError
from kvorum._member.wal.fileutil import open_locked, remove_quietly

lg = get_logger()


def repair_torn_tail(directory: Path) -> bool:
    """Truncate the last segment after its last intact record. Keep a copy as ``<name>.broken``.

    Returns whether anything was removed. Raises `CorruptLogError`, without changing anything, if an
    interrupted write cannot explain the corruption. Also raises `LogNotFoundError`,
    `SegmentLockedError` and OSError.
    """
    path = directory / str(segment_names.list_segments(directory)[-1])
    # The lock prevents this from modifying the log of a running member, whose last record may be
    # incomplete without being corrupt.
    fd = open_locked(path, os.O_RDWR)
    try:
        lg.info("repairing", path=str(path))
        return _repair_segment(path, fd)
    finally:
        os.close(fd)


def _repair_segment(path: Path, fd: int) -> bool:
    source = open_segment_for_reading(path, fd)
    decoder = Decoder([source])
    try:
        for _ in decoder:
            pass
    except UnexpectedEOFError as error:
        assert decoder.offset < source.size, (decoder.offset, source.size)
        import shutil  # rarely needed

        try:
            shutil.copyfile(path, f"{path}.broken")
        except OSError as failure:  # the disk may be full, and nothing depends on the copy
            remove_quietly(Path(f"{path}.broken"))
            lg.warn("failed to keep a copy of the torn log", error=failure)
        # The record was not synced, so it was never acknowledged.
        os.ftruncate(fd, decoder.offset)
        assert os.fstat(fd).st_size == decoder.offset, (os.fstat(fd).st_size, decoder.offset)
        sync_file(fd)
        lg.info("repaired", path=str(path), offset=decoder.offset, error=error.reason)
        return True
    finally:
        source.file.close()
    lg.info("repaired", path=str(path), error="EOF")
    return False
