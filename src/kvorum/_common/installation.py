"""Notices if the files from which this process runs are gone.

With a directory for each release, a deployment deletes them. The process then continues, but cannot
import another module or start another process.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum import version
from kvorum._common.interpreter import find_python

_VERSION_PATTERN: Final = re.compile(r"(\d+)\.(\d+)\.(\d+)(?:(a|b|rc)(\d+))?")


def _read_files(paths: tuple[str, str]) -> bytes | None:
    """Return the module's contents; None if a file is missing. Raises other errors."""
    python, module = paths
    with suppress(FileNotFoundError, NotADirectoryError):
        os.stat(python)
        return Path(module).read_bytes()
    return None


class Installation:
    """Python and Kvorum, as they were when this was created."""

    def __init__(self) -> None:
        self._paths = find_python(), os.path.abspath(version.__file__)
        self._contents = None
        with suppress(OSError):
            self._contents = _read_files(self._paths)

    def __str__(self) -> str:
        python, module = self._paths
        return os.path.dirname(module) if os.path.exists(python) else python

    def is_intact(self) -> bool | None:
        """Whether the files exist, with the same version. None if that is unknown, as in a zip
        file, or while there are no descriptors."""
        with suppress(OSError):
            if self._contents is not None:
                return _read_files(self._paths) == self._contents
        return None


def is_at_least(own: str, other: str) -> bool:
    """Compare versions of Kvorum. Those of an unknown form only equal themselves."""
    keys = [
        (*map(int, match.group(1, 2, 3)), match[4] or "stable", int(match[5] or 0))
        for text in (own, other)
        if (match := _VERSION_PATTERN.fullmatch(text))
    ]
    return own == other or (len(keys) == 2 and keys[0] >= keys[1])


INSTALLATION: Final = Installation()
