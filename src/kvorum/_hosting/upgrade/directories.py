"""Converts whatever an earlier release has written at a path on a member's disk.

Everything is locked and inspected first, which yields a list of steps. Each step can be repeated,
and members refuse the directory until the last one is done.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from kvorum._common.directory_format import (
    EARLIER_SECRET_FILE,
    describe_unknown_directory,
    is_earlier_directory,
)
from kvorum._common.member_env_file import find_directory_mode
from kvorum._common.run_dir import RUN_DIR
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.upgrade.data_directory import Step, plan_data_directory
from kvorum._hosting.upgrade.databases import convert_database, is_earlier_database
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._hosting.upgrade.join_directory import plan_join_directory
from kvorum._hosting.upgrade.local_directory import plan_local_directory
from kvorum._member.backend import BackendError, DatabaseLockedError
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.server.repair.startup.file_checks import lock_database
from kvorum._member.wal.errors import WALError
from kvorum._wire.bolt.errors import BoltError
from kvorum._wire.bolt.reader import BoltFile


def upgrade_directory(path: Path, report: Callable[[str], None]) -> None:
    """Convert a data directory, a directory of ``kvorum up``, ``embed.join`` or ``embed.local``, or
    a single database file. ``report`` receives sentences for the user.

    Raises UpgradeError if there is something else at ``path``, or if the data is in use, damaged,
    or from a later release.
    """
    path = Path(os.path.abspath(path))
    if path.name in ("data", "data.new") and not _is_managed(path) and _is_managed(path.parent):
        path = path.parent
    try:
        with ExitStack() as locks:
            steps = _plan(path, locks, report)
            for step in steps:
                step()
    except (BlockingIOError, DatabaseLockedError):
        raise UpgradeError(
            f"{path} is in use: stop its member, or wait for the other command to finish"
        ) from None
    except (BackendError, WALError) as error:
        raise UpgradeError(f"cannot convert {path}: {error}") from error
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise UpgradeError(f"cannot use {error.filename or path}: {reason}") from error
    report(f"Converted {path}." if steps else f"{path} is already current. Nothing was changed.")


def _is_managed(path: Path) -> bool:
    return bool(find_directory_mode(path)) or is_earlier_directory(str(path))


def _plan(path: Path, locks: ExitStack, report: Callable[[str], None]) -> list[Step]:
    if not path.is_dir():
        return _plan_file(path, locks, report)
    if problem := describe_unknown_directory(str(path)):
        raise UpgradeError(problem)
    # Version 1 of embed.join and embed.local takes this lock, too.
    _lock_directory(path, locks)
    if _is_managed(path):
        return _plan_managed_directory(path, locks, report)
    if not (path / "member").is_dir():
        raise UpgradeError(
            f"{path} is not a data directory, or a directory of `kvorum up`, embed.join or"
            " embed.local"
        )
    return plan_data_directory(path, locks, report)


def _plan_managed_directory(
    path: Path, locks: ExitStack, report: Callable[[str], None]
) -> list[Step]:
    if (path / RUN_DIR).is_dir():
        _lock_directory(path / RUN_DIR, locks)
    directory, steps = MemberDir(str(path)), list[Step]()
    for data_dir in (directory.path, directory.data_dir, directory.bootstrap_data_dir):
        steps += plan_data_directory(Path(data_dir), locks, report)
    if not is_earlier_directory(str(path)):
        return steps
    is_local = (path / EARLIER_SECRET_FILE).exists()
    return steps + (plan_local_directory(path) if is_local else plan_join_directory(path, report))


def _plan_file(path: Path, locks: ExitStack, report: Callable[[str], None]) -> list[Step]:
    if is_lmdb_file(path):
        locks.enter_context(lock_database(path))
        return [partial(convert_database, path, report)] if is_earlier_database(path) else []
    try:
        BoltFile(path).close()  # snapshots have etcd's format, which has never changed
    except BoltError as error:
        raise UpgradeError(f"{path} cannot be read as a database or a snapshot: {error}") from None
    return []


def _lock_directory(path: Path, locks: ExitStack) -> None:
    """Raises BlockingIOError if another process has the lock."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    locks.callback(os.close, fd)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
