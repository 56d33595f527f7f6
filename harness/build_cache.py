"""Caches artifacts that are slow to build. They are stored in the user's cache directory, keyed by
a hash of their source files."""

from __future__ import annotations

import fcntl
import hashlib
import os
import subprocess
import sys
import venv
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

INSTALL_TIMEOUT_SECONDS = 300.0


def get_cache_dir(kind: str, sources: Iterable[Path]) -> Path:
    """Return the cache directory for an artifact built from ``sources``."""
    digest = hashlib.sha256()
    for path in sorted(sources):
        digest.update(path.name.encode() + b"\0" + path.read_bytes())
    cache_home = os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache")
    return Path(cache_home) / "kvorum" / kind / digest.hexdigest()[:16]


@contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Create the directory if needed, and hold an exclusive file lock on it."""
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def ensure_virtualenv(requirements: Path) -> tuple[Path | None, str]:
    """Create a virtualenv from a requirements file, unless it is already cached. A separate
    virtualenv isolates the dependencies of third-party tools from Kvorum's.

    Return ``(bin_dir, "")`` on success, or ``(None, error_message)`` on failure.
    """
    directory = get_cache_dir(requirements.stem, [requirements])
    bin_dir, marker = directory / "bin", directory / "installed"
    with lock_directory(directory):
        if not (marker.exists() and (bin_dir / "python").exists()):
            error = _create_virtualenv(requirements, directory)
            if error:
                return None, error
            marker.touch()
    return bin_dir, ""


def _create_virtualenv(requirements: Path, directory: Path) -> str:
    venv.create(directory, symlinks=True)
    target = f"--python={directory / 'bin' / 'python'}"
    install = ["install", "--quiet", "--no-deps", f"--requirement={requirements}"]
    # Try uv first, because it is much faster. Fall back to pip, because uv ignores pip's settings,
    # such as the URL of a private registry.
    for installer in (["uv", "pip", *install, target], ["pip", target, *install]):
        try:
            result = subprocess.run(
                [sys.executable, "-m", *installer],
                capture_output=True,
                text=True,
                timeout=INSTALL_TIMEOUT_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return f"installing {requirements.name} took more than {INSTALL_TIMEOUT_SECONDS:g} s"
        if result.returncode == 0:
            return ""
    return f"{requirements.name} cannot be installed: {result.stderr.strip()[-500:]}"
