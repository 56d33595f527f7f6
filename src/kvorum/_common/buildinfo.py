"""The version and platform, in the same format as ``etcd --version``.

This module imports almost nothing, because test harnesses run ``--version`` for every member that
they start, so it must be fast.
"""

from __future__ import annotations

import os
import sys
from typing import Final

from kvorum.compiled_modules import format_compile_advice, is_build_missing, is_compiled
from kvorum.version import ETCD_VERSION, VERSION

GIT_SHA: Final = f"kvorum-{VERSION}"
_GO_ARCH: Final = {"x86_64": "amd64", "aarch64": "arm64"}


def get_python_version() -> str:
    """Return a string such as ``python3.12.1``, which is shown in place of the Go version."""
    return "python" + ".".join(map(str, sys.version_info[:3]))


def get_go_os() -> str:
    """Return Go's name for the operating system, such as ``linux``."""
    return os.uname().sysname.lower()


def get_go_arch() -> str:
    """Return Go's name for the processor architecture, such as ``amd64``."""
    machine = os.uname().machine
    return _GO_ARCH.get(machine, machine)


def format_version_output() -> str:
    """Return etcd's four lines, Kvorum's own version, and whether it is compiled.

    Tools read the first line, which contains the etcd release with which Kvorum is compatible.
    """
    advice = f"\n{format_compile_advice()}\n" if is_build_missing() else ""
    return (
        f"etcd Version: {ETCD_VERSION}\n"
        f"Git SHA: {GIT_SHA}\n"
        f"Go Version: {get_python_version()}\n"
        f"Go OS/Arch: {get_go_os()}/{get_go_arch()}\n"
        f"Kvorum Version: {VERSION}\n"
        f"Compiled: {'yes' if is_compiled() else 'no'}\n{advice}"
    )
