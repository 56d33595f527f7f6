"""Creates a new cluster from one surviving member, after the majority was lost.

This is a restore whose source is the survivor: the cluster gets a new ID, and its revision is
raised. It includes the whole log, because entries above the commit index may have been
acknowledged. `recovery_files` explains how it can be interrupted.
"""

from __future__ import annotations

import os
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from kvorum._common.fsync import durable_rename
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.member_env_file import DirectoryMode
from kvorum._common.private_files import write_private_file
from kvorum._hosting.provisioning.bootstrap import run_privately
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.recovery_files import TOKEN_FILE, RecoveryFiles
from kvorum._hosting.provisioning.restore import RestoreTarget
from kvorum._hosting.provisioning.source_database import open_database_readonly, retry_while_locked
from kvorum._hosting.provisioning.successor import create_successor, hash_password
from kvorum._hosting.provisioning.survey import read_log_end
from kvorum._member.backend import DB_FILE_NAME, BackendError, DatabaseLockedError
from kvorum._member.bootstrap.initial_cluster import InitialCluster
from kvorum._member.config import ConfigError, ServerConfig
from kvorum._member.mvcc.offline_reader import read_last_revision
from kvorum._member.server.errors import StartError
from kvorum._member.server.repair.startup.file_checks import lock_database
from kvorum._member.wal.errors import WALError
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.first_revision import choose_first_revision
from kvorum._operations.backup.origin import add_recovery, load_origin
from kvorum._wire.bolt.errors import BoltError

STOP_TIMEOUT_SECONDS: Final = 60.0
"""How long the member's process may take to release its files."""


def recover(
    member_dir: MemberDir, config: ServerConfig, former_cluster: int, token: str, revision_bump: int
) -> Path:
    """Turn a member into the only one of a new cluster with this token. Return where its old files
    are kept. ``revision_bump`` applies if the data is ahead of the clock: see `first_revision`.
    Raises SetupError and OSError; the member's data is unchanged then."""
    if config.wal_dir:
        raise SetupError(f"cannot recover a member with wal-dir: see {member_dir.config_file}")
    files = RecoveryFiles(member_dir)
    _check_free_space(files.current)
    with files.lock(), ExitStack() as stack:
        stack.callback(files.install)  # after an error, this deletes the unfinished files
        try:
            database = files.current / "snap" / DB_FILE_NAME
            retry_while_locked(
                lambda: stack.enter_context(lock_database(database)), STOP_TIMEOUT_SECONDS
            )
            if read_log_end(config).cluster != former_cluster:
                raise SetupError("this member has just been recovered by another command")
            recovered = _build(member_dir, config, former_cluster, token, revision_bump)
        except DatabaseLockedError:
            raise SetupError("the member does not stop. Stop it, then try again") from None
        except (BackendError, BackupError, BoltError, ConfigError, StartError, WALError) as error:
            raise SetupError(f"this member's files cannot be used: {error}") from None
        write_private_file(str(recovered / TOKEN_FILE), token)
        _copy_owner(files.current, recovered)
        durable_rename(recovered, files.committed)
        kept = files.install()
    assert kept is not None
    return kept


def _build(
    member_dir: MemberDir, config: ServerConfig, former_cluster: int, token: str, revision_bump: int
) -> Path:
    """Return the directory ``member`` for the new cluster."""
    files, access = RecoveryFiles(member_dir), member_dir.load_access()
    # A founder or a learner may not have received the users yet, and would let everybody in.
    is_joined = member_dir.mode is DirectoryMode.JOIN
    password_hash = hash_password(access.password, token) if access and is_joined else ""
    copy, result = files.work_dir / "copy", files.work_dir / "result"
    origin = load_origin(files.current)
    files.work_dir.mkdir(mode=0o700)
    shutil.copytree(files.current, copy / "member", ignore=shutil.ignore_patterns("*.tmp"))
    # A member is ready once it has applied its whole log. This one does not listen for others.
    alone = {"name": config.name, "data_dir": str(copy), "force_new_cluster": True}
    with run_privately(alone | {"log_outputs": [str(files.work_dir / "log")]}):
        pass
    cluster = InitialCluster(config.name, {config.name: config.initial_advertise_peer_urls}, token)
    with open_database_readonly(copy / "member" / "snap" / DB_FILE_NAME, 1.0) as source:
        revision = read_last_revision(source.view)
        origin = add_recovery(origin, former_cluster, max(1, revision))
        first = choose_first_revision(revision, time.time(), revision_bump)
        target = RestoreTarget(result, None, cluster, False, first - revision, origin)
        create_successor(source, former_cluster, target, password_hash=password_hash)
    return result / "member"


def _check_free_space(directory: Path) -> None:
    needed = 2 * sum(path.stat().st_size for path in directory.rglob("*") if path.suffix != ".tmp")
    if (free := shutil.disk_usage(directory).free) < needed:
        raise SetupError(
            f"a recovery needs {format_byte_size(needed)} of free space in {directory.parent}, but"
            f" only {format_byte_size(free)} is free"
        )


def _copy_owner(source: Path, directory: Path) -> None:
    """If root recovers the member of a service, the service's user must still own its files."""
    owner = source.stat()
    if os.geteuid() == 0 and owner.st_uid != 0:
        for path in (*directory.rglob("*"), directory):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
