"""Builds etcd 3.7 and its tools from ``tests/interop/etcd37``.

The binaries are kept in the user's cache directory, so they are built only once. ``python -m
tests.harness.etcd37_build`` prints the path of the server binary.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.harness.build_cache import get_cache_dir, lock_directory
from tests.harness.server_binaries import EtcdBinaries
from tests.harness.user_project import ROOT

SOURCE_DIR = ROOT / "tests/interop/etcd37"
BUILD_TIMEOUT_SECONDS = 900.0
PREBUILT_ENV_VAR = "KVORUM_ETCD37"
"""Points to a prebuilt etcd binary. etcdctl and etcdutl must be in the same directory."""
GO_PACKAGES = {
    "etcdctl": "go.etcd.io/etcd/etcdctl/v3",
    "etcdutl": "go.etcd.io/etcd/etcdutl/v3",
    "etcd": ".",  # built last, so if it exists, the others do too
}


def can_build_etcd37() -> bool:
    """Return whether a Go toolchain or a prebuilt binary is available."""
    return bool(os.environ.get(PREBUILT_ENV_VAR)) or shutil.which("go") is not None


def is_etcd37_built() -> bool:
    """Return whether etcd 3.7 has already been built. Building it takes minutes."""
    return bool(os.environ.get(PREBUILT_ENV_VAR)) or (_get_build_dir() / "etcd").exists()


def ensure_etcd37() -> tuple[Path | None, str]:
    """Build etcd unless it is cached. Return its path, or None and an error message."""
    prebuilt = os.environ.get(PREBUILT_ENV_VAR)
    if prebuilt:
        return Path(prebuilt), ""
    go = shutil.which("go")
    if go is None:
        return None, "Go toolchain not found"
    directory = _get_build_dir()
    with lock_directory(directory):
        for name, package in GO_PACKAGES.items():
            error = (
                ""
                if (directory / name).exists()
                else _build_go_binary(go, package, directory / name)
            )
            if error:
                return None, error
    return directory / "etcd", ""


def ensure_etcd37_binaries() -> tuple[EtcdBinaries | None, str]:
    """Return the etcd, etcdctl and etcdutl 3.7 binaries, or None and an error message."""
    binary, error = ensure_etcd37()
    if binary is None:
        return None, error
    binaries = EtcdBinaries(binary, binary.with_name("etcdctl"), binary.with_name("etcdutl"))
    if not (binaries.etcdctl.exists() and binaries.etcdutl.exists()):
        return None, f"etcdctl or etcdutl not found next to {binary}"
    return binaries, ""


def _build_go_binary(go: str, package: str, binary: Path) -> str:
    temp_path = binary.with_suffix(".new")
    no_debug_info = ["-gcflags=all=-dwarf=false", "-ldflags=-w"]  # builds faster
    command = [go, "build", "-trimpath", *no_debug_info, "-o", str(temp_path), package]
    try:
        result = subprocess.run(
            command,
            cwd=SOURCE_DIR,
            capture_output=True,
            text=True,
            timeout=BUILD_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"go build took more than {BUILD_TIMEOUT_SECONDS:g} s"
    if result.returncode != 0:
        return f"go build failed: {result.stderr.strip()[-500:]}"
    temp_path.rename(binary)
    return ""


def _get_build_dir() -> Path:
    return get_cache_dir("etcd37", SOURCE_DIR.iterdir())


if __name__ == "__main__":
    server, problem = ensure_etcd37()
    if server is None:
        raise SystemExit(f"cannot build etcd 3.7: {problem}")
    print(server)
