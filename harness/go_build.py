"""Builds programs from the Go modules in ``tests/interop``, and keeps them in the user's cache."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final

from harness.build_cache import get_cache_dir, lock_directory

GO_TIMEOUT_SECONDS: Final = 900.0
BUILD_FLAGS: Final = ("-trimpath", "-gcflags=all=-dwarf=false", "-ldflags=-w")
"""These flags omit debug information to speed up builds."""


class GoError(Exception):
    """Raised when Go is not installed or a Go command fails."""


def run_go(directory: Path, *arguments: str) -> str:
    """Run a Go command in a directory, and return its output.

    Raises GoError if Go is not installed or the command fails.
    """
    if shutil.which("go") is None:
        raise GoError("Go toolchain not found")
    try:
        return subprocess.check_output(
            ["go", *arguments],
            cwd=directory,
            stderr=subprocess.PIPE,
            text=True,
            timeout=GO_TIMEOUT_SECONDS,
        )
    except subprocess.TimeoutExpired:
        raise GoError(f"go {arguments[0]} took more than {GO_TIMEOUT_SECONDS:g} s") from None
    except subprocess.CalledProcessError as error:
        details = (error.stderr or error.stdout).strip()[-500:]
        raise GoError(f"go {arguments[0]} failed: {details}") from None


def get_go_build_dir(module_dir: Path) -> Path:
    """Return the cache directory for a Go module's binaries. The path depends on the contents of
    the module's files."""
    return get_cache_dir(module_dir.name, module_dir.iterdir())


def build_go_binary(
    module_dir: Path, name: str, *sources: str, command: tuple[str, ...] = ("build",)
) -> Path:
    """Build a program unless it is already cached, and return the path to the binary. ``sources``
    is a package or a list of files, and defaults to the module's own package.

    Raises GoError if the build fails.
    """
    binary = get_go_build_dir(module_dir) / name
    with lock_directory(binary.parent):
        if not binary.exists():
            partial = binary.with_suffix(".new")
            run_go(module_dir, *command, *BUILD_FLAGS, "-o", str(partial), *sources)
            partial.rename(binary)
    return binary
