"""How ``kvorumctl recover`` takes over a member's directory from the process that runs the member.

The command holds a lock while it works. A process that sees the lock stops its member, and waits.
The command builds the new cluster's files next to the old ones, and commits with one rename. Until
then, an interruption changes nothing. Afterwards, whoever comes next puts the new files in place.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from kvorum._common.fsync import durable_rename
from kvorum._common.private_files import read_text_or_empty
from kvorum._hosting.provisioning.member_dir import MemberDir

TOKEN_FILE: Final = "recovered-as"
"""In the directory ``member``: the token of the cluster that a recovery has created."""


class RecoveryFiles:
    """The files that a recovery adds to a member's directory."""

    def __init__(self, member_dir: MemberDir) -> None:
        self._lock_file = member_dir.recovery_lock_file
        self.current = Path(member_dir.data_dir, "member")
        self.work_dir = self.current.with_name("member.recovering")
        self.committed = self.current.with_name("member.recovered")

    def read_token(self) -> str:
        """Return the token of the recovered cluster; empty if the member was not recovered."""
        return read_text_or_empty(str(self.current / TOKEN_FILE))

    def is_running(self) -> bool:
        """Whether a recovery is in progress, so that the member must not run."""
        try:
            with open(self._lock_file, "rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Wait for the lock, and complete or discard an interrupted recovery. Raises OSError."""
        fd = os.open(self._lock_file, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            self.install()
            yield
        finally:
            os.close(fd)

    def finish(self) -> None:
        """Wait for a recovery that is in progress, or deal with an interrupted one. Call this
        before the member starts. Raises OSError."""
        if self.is_running() or self.committed.exists() or self.work_dir.exists():
            with self.lock():
                pass

    def install(self) -> Path | None:
        """Put committed files in place, and return where the old ones are now. The caller must hold
        the lock."""
        kept = None
        if self.committed.exists():
            if self.current.exists():
                kept = self.current.with_name(f"member.before-recovery-{int(time.time())}")
                durable_rename(self.current, kept)
            durable_rename(self.committed, self.current)
        shutil.rmtree(self.work_dir, ignore_errors=True)
        return kept
