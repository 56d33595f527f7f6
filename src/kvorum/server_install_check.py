"""Checks that the server can run. Its libraries are only installed with the extra ``server``."""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from typing import Final

SERVER_LIBRARIES: Final = (
    *("bcrypt", "cryptography", "dns", "google_crc32c", "httptools", "jwt", "lmdb", "lz4", "rich"),
    *("sortedcontainers", "uvloop", "wsproto", "yaml"),
)
"""The modules that the extra installs on all systems. A member loads some of them only on demand,
and must not find out then that one is missing."""

_PACKAGE_DIR: Final = os.path.dirname(os.path.abspath(__file__))
_INSTALL_HINT: Final = (
    "install Kvorum with the extra `server`. In its clone, run: pip install '.[server]'"
)
# Both distributions own many of the same files, so removing one of them damages the other.
_LEFTOVER_HINT: Final = (
    "In a uv project, run `uv remove --frozen kvorum-server` if pyproject.toml lists it, and then"
    " `uv sync --reinstall-package kvorum`. With pip, run `pip uninstall kvorum-server kvorum`,"
    f" then {_INSTALL_HINT}"
)


def is_server_from_wheel() -> bool:
    """Whether Kvorum was installed, and does not run from a checkout."""
    return os.path.basename(os.path.dirname(_PACKAGE_DIR)) != "src"


def has_leftover_server() -> bool:
    """Whether ``kvorum-server`` is still installed. It was a separate distribution, whose compiled
    modules would take precedence over the newer sources."""
    return os.path.exists(os.path.join(_PACKAGE_DIR, "_server.txt"))


def require_server_installed(feature: str) -> None:
    """Raise ImportError, which says what to do, unless the server can be imported. ``feature``
    names the feature that needs it."""
    if sys.platform == "win32":
        problem = "which does not run on Windows. Use WSL or a container."
    elif has_leftover_server():
        problem = f"whose files are mixed with those of an earlier version. {_LEFTOVER_HINT}"
    elif missing := next((name for name in SERVER_LIBRARIES if not _is_installed(name)), None):
        problem = f"but its library {missing} is missing. To get all of them, {_INSTALL_HINT}"
    else:
        return
    raise ImportError(f"{feature} needs the Kvorum server, {problem}")


def _is_installed(library: str) -> bool:
    # Most libraries are next to this package, and searching for them takes much longer.
    # An entry in sys.modules can hide a library, which only the search notices.
    neighbor = os.path.join(os.path.dirname(_PACKAGE_DIR), library, "__init__.py")
    return (library not in sys.modules and os.path.exists(neighbor)) or bool(find_spec(library))
