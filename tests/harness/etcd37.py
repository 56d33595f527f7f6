"""Builds etcd 3.7 and its tools from ``tests/interop/etcd37``, once, in the user's cache.

``python -m tests.harness.etcd37`` prints the path of the server.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.harness.binaries import Binaries
from tests.harness.cached import alone_in, cache_folder
from tests.harness.project import ROOT

SOURCE = ROOT / "tests/interop/etcd37"
BUILD_SECONDS = 900.0
BUILT_BY_HAND = "KVORUM_ETCD37"
"""Names a binary to take instead; etcdctl and etcdutl are looked for beside it."""
PACKAGES = {
    "etcdctl": "go.etcd.io/etcd/etcdctl/v3",
    "etcdutl": "go.etcd.io/etcd/etcdutl/v3",
    "etcd": ".",  # the last one: where it is, the others are
}


def has_go() -> bool:
    """Whether `etcd37` can be expected to work."""
    return bool(os.environ.get(BUILT_BY_HAND)) or shutil.which("go") is not None


def is_built() -> bool:
    """Whether `etcd37` has nothing to build, which takes minutes."""
    return bool(os.environ.get(BUILT_BY_HAND)) or (_folder() / "etcd").exists()


def etcd37() -> tuple[Path | None, str]:
    """The program, or why there is none. Built once for each state of the source."""
    given = os.environ.get(BUILT_BY_HAND)
    if given:
        return Path(given), ""
    go = shutil.which("go")
    if go is None:
        return None, "there is no Go toolchain"
    folder = _folder()
    with alone_in(folder):
        for name, package in PACKAGES.items():
            why = "" if (folder / name).exists() else _build(go, package, folder / name)
            if why:
                return None, why
    return folder / "etcd", ""


def tools37() -> tuple[Binaries | None, str]:
    """etcd 3.7 with etcdctl and etcdutl, or why there is none."""
    program, why = etcd37()
    if program is None:
        return None, why
    found = Binaries(program, program.with_name("etcdctl"), program.with_name("etcdutl"))
    if not (found.etcdctl.exists() and found.etcdutl.exists()):
        return None, f"there are no etcdctl and etcdutl beside {program}"
    return found, ""


def _build(go: str, package: str, program: Path) -> str:
    half = program.with_suffix(".new")
    no_debug_info = ["-gcflags=all=-dwarf=false", "-ldflags=-w"]  # builds faster
    command = [go, "build", "-trimpath", *no_debug_info, "-o", str(half), package]
    try:
        done = subprocess.run(
            command, cwd=SOURCE, capture_output=True, text=True, timeout=BUILD_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        return f"go build took more than {BUILD_SECONDS:g} s"
    if done.returncode != 0:
        return f"go build failed: {done.stderr.strip()[-500:]}"
    half.rename(program)
    return ""


def _folder() -> Path:
    return cache_folder("etcd37", SOURCE.iterdir())


if __name__ == "__main__":
    server, problem = etcd37()
    if server is None:
        raise SystemExit(f"cannot build etcd 3.7: {problem}")
    print(server)
