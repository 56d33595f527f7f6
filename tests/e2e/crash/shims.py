"""Libraries that are loaded into a server to come between it and the kernel."""

from __future__ import annotations

import errno
import shutil
import subprocess
from pathlib import Path
from typing import Final

from tests.harness.member import MemberProcess
from tests.harness.need import skip_unless

WAL_SYNC_MODES: Final = {
    "by the kernel": {},
    "no room for it": {"REFUSE_SHIM_CALL": "io_submit", "REFUSE_SHIM_ERRNO": str(errno.EAGAIN)},
    "refused": {"REFUSE_SHIM_CALL": "io_submit", "REFUSE_SHIM_ERRNO": str(errno.EINVAL)},
    "not there": {"REFUSE_SHIM_CALL": "io_setup", "REFUSE_SHIM_ERRNO": str(errno.ENOSYS)},
}
"""How the log may come to be synced: beside the loop, or by a thread for one of three reasons."""


def build_shims(directory: Path, *names: str) -> str:
    """Compile shims into ``directory``; what LD_PRELOAD has to be."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    skip_unless(compiler is not None, "no C compiler for the shim")
    libraries = []
    for name in names:
        library = directory / f"{name}.so"
        source = Path(__file__).with_name(f"{name}.c")
        flags = ["-shared", "-fPIC", "-O1", "-pthread", "-o", str(library)]
        subprocess.run([str(compiler), *flags, str(source), "-ldl"], check=True)
        libraries.append(str(library))
    return ":".join(libraries)


def assert_wal_sync_mode(member: MemberProcess, sync_mode: str) -> None:
    """The log, on info level, says which way was taken."""
    uses_thread = "syncing the write-ahead log in a separate thread" in member.log_text()
    assert uses_thread == (sync_mode in ("refused", "not there")), member.log_text()
