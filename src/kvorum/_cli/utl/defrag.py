"""``defrag``, which rewrites the database of a stopped member without free pages."""

from __future__ import annotations

import time
from pathlib import Path

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import escape_braces
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.utl.data_dir_files import (
    check_exists,
    find_database_in_data_dir,
    translate_file_errors,
)
from kvorum._common.log import get_logger, to_duration
from kvorum._hosting.provisioning.database_io import copy_database, replace_atomically
from kvorum._hosting.provisioning.source_database import open_database_readonly

lg = get_logger()


def run_defrag(invocation: Invocation) -> int:
    data_dir = invocation["data-dir"]
    error_template = f"Failed to defragment etcd data[{escape_braces(data_dir)}] ({{}})"
    path = find_database_in_data_dir(Path(data_dir))
    check_exists(path, error_template)
    with translate_file_errors(error_template), show_progress("Opening the database"):
        _defragment_database(path, invocation["timeout"])
    return 0


def _defragment_database(path: Path, timeout: float) -> None:
    """Write a new file, and replace the old one when the new one is complete. Until then, the old
    one is locked, so that no member can start with it."""
    started_at = time.monotonic()
    with open_database_readonly(path, timeout) as source:
        with replace_atomically(path) as temp_path:
            copy_database(source, temp_path, to_etcd=source.is_bolt)
        size = path.stat().st_size
        lg.info(
            "finished defragmenting directory",
            path=str(path),
            current_db_size_bytes_diff=size - source.size,
            current_db_size_bytes=size,
            took=to_duration(time.monotonic() - started_at),
        )
