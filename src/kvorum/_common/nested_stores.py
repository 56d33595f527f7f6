"""Keeps a new store out of another store's directory.

With Redis, ``URL + "/1"`` selects a database of the same server. Here it would start a second
store, whose locks exclude nobody in the first, and which is deleted or moved along with it.
"""

from __future__ import annotations

import os
from pathlib import Path

from kvorum._common.directory_format import MARKER_FILE
from kvorum._common.member_env_file import NEW_LOCAL_ID_FILE, find_directory_mode


def describe_nested_store(directory: str) -> str:
    """Return why no store may be created in a directory; empty if it may, or if one exists."""
    path = Path(os.path.realpath(directory))
    if find_directory_mode(path) or _has_any(path, NEW_LOCAL_ID_FILE, "member", "data/member"):
        return ""
    if (outer := next(filter(_is_store, path.parents), None)) is None:
        return ""
    return (
        f"cannot create a store in {path}, because that is inside the store in {outer}: choose a"
        " directory outside it, or use that store with a prefix for your keys"
    )


def _is_store(path: Path) -> bool:
    if _has_any(path, NEW_LOCAL_ID_FILE, "member/snap"):
        return True
    # One file is not enough: a project may have its own instance.json, or a copy of kvorumctl.env.
    return find_directory_mode(path) is not None and _has_any(path, MARKER_FILE, "data/member")


def _has_any(path: Path, *names: str) -> bool:
    return any(os.path.exists(path / name) for name in names)
