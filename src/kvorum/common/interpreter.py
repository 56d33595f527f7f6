"""Finds the Python interpreter."""

from __future__ import annotations

import os
import sys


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
