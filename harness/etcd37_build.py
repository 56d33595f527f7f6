"""Builds etcd 3.7 and its tools from ``tests/interop/etcd37``.

The binaries are kept in the user's cache directory, so they are built only once. ``python -m
harness.etcd37_build`` prints the path of the server binary.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from harness.go_build import GoError, build_go_binary, get_go_build_dir
from harness.server_binaries import EtcdBinaries
from harness.user_project import ROOT

SOURCE_DIR = ROOT / "tests/interop/etcd37"
PREBUILT_ENV_VAR = "KVORUM_ETCD37"
"""The environment variable that holds the path to a prebuilt etcd binary. etcdctl and etcdutl must
be in the same directory as that binary."""
GO_PACKAGES = {
    "etcdctl": "go.etcd.io/etcd/etcdctl/v3",
    "etcdutl": "go.etcd.io/etcd/etcdutl/v3",
    "etcd": ".",  # etcd is built last, so its presence means that the build is complete.
}


def can_build_etcd37() -> bool:
    """Return whether a Go toolchain or a prebuilt binary is available."""
    return bool(os.environ.get(PREBUILT_ENV_VAR)) or shutil.which("go") is not None


def is_etcd37_built() -> bool:
    """Return whether etcd 3.7 has already been built. Building it takes minutes."""
    return (
        bool(os.environ.get(PREBUILT_ENV_VAR)) or (get_go_build_dir(SOURCE_DIR) / "etcd").exists()
    )


def ensure_etcd37() -> tuple[Path | None, str]:
    """Build etcd unless it is already cached.

    Return ``(path, "")`` on success, or ``(None, error_message)`` on failure.
    """
    prebuilt = os.environ.get(PREBUILT_ENV_VAR)
    if prebuilt:
        return Path(prebuilt), ""
    try:
        binaries = {
            name: build_go_binary(SOURCE_DIR, name, path) for name, path in GO_PACKAGES.items()
        }
    except GoError as error:
        return None, str(error)
    return binaries["etcd"], ""


def ensure_etcd37_binaries() -> tuple[EtcdBinaries | None, str]:
    """Build version 3.7 of etcd, etcdctl and etcdutl, unless they are already cached.

    Return ``(binaries, "")`` on success, or ``(None, error_message)`` on failure.
    """
    binary, error = ensure_etcd37()
    if binary is None:
        return None, error
    binaries = EtcdBinaries(binary, binary.with_name("etcdctl"), binary.with_name("etcdutl"))
    if not (binaries.etcdctl.exists() and binaries.etcdutl.exists()):
        return None, f"etcdctl or etcdutl not found next to {binary}"
    return binaries, ""


if __name__ == "__main__":
    server, problem = ensure_etcd37()
    if server is None:
        raise SystemExit(f"cannot build etcd 3.7: {problem}")
    print(server)
