"""What takes long to make and is kept in the user's cache, once for each state of its source."""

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

INSTALL_SECONDS = 300.0


def cache_folder(kind: str, sources: Iterable[Path]) -> Path:
    """Where a thing of some kind is kept that was made from these files."""
    digest = hashlib.sha256()
    for path in sorted(sources):
        digest.update(path.name.encode() + b"\0" + path.read_bytes())
    home = os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache")
    return Path(home) / "kvorum" / kind / digest.hexdigest()[:16]


@contextmanager
def alone_in(folder: Path) -> Iterator[None]:
    """Make the folder if need be, and keep other processes out of it."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def environment(requirements: Path) -> tuple[Path | None, str]:
    """The programs' folder of an environment of Python with these packages, or why there is none.

    Other people's programs have requirements of their own, which must not become ours.
    """
    folder = cache_folder(requirements.stem, [requirements])
    programs, done = folder / "bin", folder / "installed"
    with alone_in(folder):
        if not (done.exists() and (programs / "python").exists()):
            why = _install(requirements, folder)
            if why:
                return None, why
            done.touch()
    return programs, ""


def _install(requirements: Path, folder: Path) -> str:
    venv.create(folder, symlinks=True)
    target = f"--python={folder / 'bin' / 'python'}"
    install = ["install", "--quiet", "--no-deps", f"--requirement={requirements}"]
    # uv is much faster than pip, but does not read pip's settings, such as a private registry.
    for installer in (["uv", "pip", *install, target], ["pip", target, *install]):
        try:
            done = subprocess.run(
                [sys.executable, "-m", *installer],
                capture_output=True,
                text=True,
                timeout=INSTALL_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return f"installing {requirements.name} took more than {INSTALL_SECONDS:g} s"
        if done.returncode == 0:
            return ""
    return f"{requirements.name} cannot be installed: {done.stderr.strip()[-500:]}"
