"""Compiles C files into libraries for LD_PRELOAD."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from harness.prerequisites import require_prerequisite


def build_preload_library(source: Path, directory: Path) -> Path:
    """Compile ``source`` into ``directory``, and return the path of the library."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    require_prerequisite(compiler is not None, f"no C compiler for {source.name}")
    library = directory / f"{source.stem}.so"
    flags = ["-shared", "-fPIC", "-O1", "-pthread", "-o", str(library)]
    subprocess.run([str(compiler), *flags, str(source), "-ldl"], check=True)
    return library
