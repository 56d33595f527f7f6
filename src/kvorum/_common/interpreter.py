"""Finds the Python interpreter, and starts it for Kvorum's other processes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

PROTOBUF_IMPLEMENTATION_VARIABLE: Final = "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"
"""Applications set this to run old generated code. Kvorum's own processes ignore it, because the
pure Python implementation is slow, and cannot decode every entry that the log may contain."""


def find_python() -> str:
    """Return the interpreter for Kvorum's other processes; empty if there is none, as in a frozen
    program. If a program such as uWSGI embeds Python, ``sys.executable`` is that program, or a
    guess, and ``sys.orig_argv`` is empty."""
    if getattr(sys, "frozen", False) or not sys.executable:
        return ""
    executable = sys.executable if sys.orig_argv else ""
    if os.path.basename(executable).startswith("python"):
        return executable
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for prefix in (sys.exec_prefix, sys.base_exec_prefix):
        path = os.path.join(prefix, "bin", name)
        if os.access(path, os.X_OK):
            return path
    return executable


def can_spawn_python() -> bool:
    return bool(find_python())


def start_python(
    arguments: Sequence[str], *, env: Mapping[str, str] = os.environ, **options: Any
) -> subprocess.Popen[bytes]:
    """Start an interpreter that finds the same packages as this one. It imports nothing from its
    working directory, to which other users may be able to write. ``options`` are those of
    `subprocess.Popen`. Raises OSError."""
    env = {**env, "PYTHONPATH": os.pathsep.join(_list_import_paths())}
    env.pop(PROTOBUF_IMPLEMENTATION_VARIABLE, None)
    return subprocess.Popen([find_python(), "-P", *arguments], env=env, **options)


def _list_import_paths() -> list[str]:
    """Return where the application finds Python's modules and installed packages. It may have added
    such directories itself. Its other ones are left out, because their modules could hide those."""
    root = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    configured = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    paths, cwd = [], ""
    with suppress(OSError):  # it may have been deleted
        cwd = os.getcwd()
    for path in sys.path:
        with suppress(OSError, TypeError, ValueError):
            absolute = os.path.abspath(path)
            is_configured = any(one and os.path.abspath(one) == absolute for one in configured)
            if isinstance(absolute, str) and (
                is_configured or absolute == root or (absolute != cwd and _has_libraries(absolute))
            ):
                paths.append(absolute)
    return [path for path in dict.fromkeys([*paths, root]) if os.pathsep not in path]


def _has_libraries(path: str) -> bool:
    """Raises OSError."""
    standard_library = os.path.dirname(os.__file__)
    return path in (standard_library, os.path.join(standard_library, "lib-dynload")) or any(
        name.endswith((".dist-info", "EGG-INFO")) for name in os.listdir(path)
    )
