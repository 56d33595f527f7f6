"""Builds LD_PRELOAD libraries that intercept a server's system calls."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final

from harness.member_process import MemberProcess
from harness.preload_library import build_preload_library

WAL_SYNC_MODES: Final = {
    "aio": {},
    "aio-queue-full": {"REFUSE_SHIM_CALL": "io_submit", "REFUSE_SHIM_ERRNO": str(errno.EAGAIN)},
    "aio-rejected": {"REFUSE_SHIM_CALL": "io_submit", "REFUSE_SHIM_ERRNO": str(errno.EINVAL)},
    "aio-missing": {"REFUSE_SHIM_CALL": "io_setup", "REFUSE_SHIM_ERRNO": str(errno.ENOSYS)},
}
"""Maps each WAL sync mode to the environment variables that enable it. The first mode uses kernel
AIO. Each of the other modes injects a different AIO error, so that the server falls back to syncing
in a thread."""


def build_shims(directory: Path, *names: str) -> str:
    """Compile shims into ``directory``, and return the value for LD_PRELOAD."""
    sources = (Path(__file__).with_name(f"{name}.c") for name in names)
    return ":".join(str(build_preload_library(source, directory)) for source in sources)


def assert_wal_sync_mode(member: MemberProcess, sync_mode: str) -> None:
    """Assert that the member logged the expected WAL sync mode. The member must be running with
    ``--log-level=info``."""
    uses_thread = "syncing the write-ahead log in a separate thread" in member.log_text()
    assert uses_thread == (sync_mode in ("aio-rejected", "aio-missing")), member.log_text()
