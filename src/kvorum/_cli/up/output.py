"""Writes the messages of ``kvorum up`` to the terminal."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from kvorum._cli.framework.progress_bar import erase_progress
from kvorum._common.stdio import escape_lines_for_terminal


def print_line(text: str) -> None:
    erase_progress()
    # If the output is closed, the member keeps running. `print` would keep the text and fail again
    # when the process exits.
    with suppress(OSError):
        os.write(1, os.fsencode(f"{escape_lines_for_terminal(text)}\n"))


def is_stdout_journal() -> bool:
    """Whether the output goes to systemd's journal, which many users can read."""
    output = os.fstat(1)
    # As systemd.exec(5) recommends: a child may inherit the variable but not the stream.
    return os.environ.get("JOURNAL_STREAM") == f"{output.st_dev}:{output.st_ino}"


def report_failure(text: str) -> int:
    print(escape_lines_for_terminal(text), file=sys.stderr)
    return 1
