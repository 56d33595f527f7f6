"""Decides whether this process runs the compiled modules or their source.

The modules that handle every request (listed in ``setup.py``) can be
compiled by mypyc. Their source files are next to the compiled files, have the same behavior, and
are used instead:

- if ``KVORUM_NO_EXTENSIONS`` is set, for debugging, tracing or trying out a change;
- in a checkout, if any source file has changed since the build. Otherwise, old compiled modules
  would run together with new source;
- if an earlier installation has left its compiled files behind.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from importlib.machinery import FileFinder, SourceFileLoader
from typing import TYPE_CHECKING, Final

from kvorum.server_install_check import has_leftover_server, is_server_from_wheel

if TYPE_CHECKING:
    from pathlib import Path

STAMP_FILE: Final = "_compiled.txt"
"""The file that a build in a checkout creates next to this one.

It contains a line for each source file, with its modification time in nanoseconds and its path.
Installed packages do not have this file, because nobody edits them.
"""

COMPILE_ADVICE: Final = (
    "Under load, an uncompiled server needs up to three times the CPU time. To compile it, stop it,"
    " install a C compiler and Python's headers, and run this in your clone of Kvorum:"
)

_PACKAGE_DIR: Final = os.path.dirname(os.path.abspath(__file__))


def format_build_stamp(root: Path) -> str:
    """Return the content of the stamp file for the current source files under ``root``."""
    sources = sorted(root.rglob("*.py"))
    return "".join(f"{p.stat().st_mtime_ns} {p.relative_to(root)}\n" for p in sources)


def is_build_stale() -> bool:
    """Whether a source file was changed or deleted since the build in this checkout.

    Always false for an installed package.
    """
    try:
        with open(os.path.join(_PACKAGE_DIR, STAMP_FILE)) as file:
            lines = file.read().splitlines()
        entries = [line.split(" ", 1) for line in lines]
        # Compare times and not contents, because every process does this when it starts.
        return any(
            os.stat(os.path.join(_PACKAGE_DIR, p)).st_mtime_ns != int(mtime) for mtime, p in entries
        )
    except FileNotFoundError as error:  # a source file was deleted, or there is no stamp file
        return not error.filename.endswith(STAMP_FILE)


def select_compiled_or_source() -> None:
    """Make Python load the source files if they should be used.

    Call this before importing any module that may be compiled.
    """
    if os.environ.get("KVORUM_NO_EXTENSIONS") or has_leftover_server() or is_build_stale():
        sys.path_hooks.insert(0, _make_source_finder)
        # Python may have scanned this directory already, and caches the result.
        sys.path_importer_cache.pop(_PACKAGE_DIR, None)


def _make_source_finder(path: str) -> FileFinder:
    """A path hook that finds only ``.py`` files in the directories of this package."""
    if not (path + os.sep).startswith(_PACKAGE_DIR + os.sep) or not os.path.isdir(path):
        raise ImportError("not a directory of this package")
    return FileFinder(path, (SourceFileLoader, [".py"]))


def is_compiled() -> bool:
    """Whether this process runs the compiled modules."""
    spec = importlib.util.find_spec("kvorum._common.key_ranges")
    assert spec is not None
    return not str(spec.origin).endswith(".py")


def is_build_missing() -> bool:
    """Whether this process runs from source, although the user has not asked for that."""
    return not (is_compiled() or os.environ.get("KVORUM_NO_EXTENSIONS"))


def get_compile_command(*, from_wheel: bool) -> str:
    """Return the command that compiles an installed server, or one that runs from a checkout."""
    return "KVORUM_COMPILE=1 pip install '.[server]'" if from_wheel else "make setup"


def format_compile_advice() -> str:
    """Return why and how to compile this server."""
    return f"{COMPILE_ADVICE} {get_compile_command(from_wheel=is_server_from_wheel())}"
