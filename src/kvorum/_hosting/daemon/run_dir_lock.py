"""Takes the directory of ``embed.local`` or ``embed.join`` for this process."""

from __future__ import annotations

import fcntl
import os
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvorum._common.member_env_file import (
    INSTANCE_STATE_FILE,
    NEW_LOCAL_ID_FILE,
    UNFINISHED_RESTORE_FILE,
    find_directory_mode,
)
from kvorum._common.nested_stores import describe_nested_store
from kvorum._common.run_dir import RUN_DIR, check_owner, check_run_dir
from kvorum._common.shell_commands import format_command
from kvorum._hosting.attachment.ipc import STOP_TIMEOUT_SECONDS, connect_to_member_process
from kvorum._hosting.daemon.attached_app_processes import AlreadyRunningError, AttachedAppProcesses
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.server.repair import datadir_manifest

_POLL_SECONDS: Final = 0.02
_FILES_WITHOUT_DATA: Final = (
    *(INSTANCE_STATE_FILE, RUN_DIR, "cluster.json", "kvorum.log", "kvorum.yaml", "kvorumctl.env"),
    *(NEW_LOCAL_ID_FILE, "tls", "waiting", "lost+found", "Thumbs.db", "desktop.ini"),
)
"""Files of the system, and those that a process may write again just after its directory was
deleted."""


class RunDirLock:
    """Locks the private subdirectory of a member's directory until this process exits. Other users
    cannot open it, and so cannot keep the member from starting.

    The previous process may still be stopping. Raises `AlreadyRunningError` if the application can
    share a running process, `SetupError` with ``advice`` if it cannot, and OSError.
    """

    def __init__(self, directory: str, apps: AttachedAppProcesses[Any], advice: str) -> None:
        self.path = os.path.join(directory, RUN_DIR)
        if not apps.options.cluster:
            _check_not_foreign(directory)
        _create_private_directory(self.path)
        self._fd = os.open(self.path, os.O_RDONLY | os.O_NOFOLLOW)
        in_use = f"another process is using {directory}, but cannot be reached through its socket"
        deadline = time.monotonic() + apps.options.handover + STOP_TIMEOUT_SECONDS + 1
        while not self._try_lock():
            if (running := connect_to_member_process(directory)) is not None:
                running.close()
                raise AlreadyRunningError
            if time.monotonic() > deadline:
                raise SetupError(f"{in_use}: {advice}")
            apps.report_activity(f"{in_use}: {advice}")
            time.sleep(_POLL_SECONDS)
        MemberDir(directory).create()

    def _try_lock(self) -> bool:
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def is_deleted(self) -> bool:
        """Whether the locked directory is gone, or another one has taken its place."""
        try:
            return not os.path.samestat(os.stat(self.path), os.fstat(self._fd))
        except OSError as error:
            return isinstance(error, FileNotFoundError | NotADirectoryError)


def _check_not_foreign(directory: str) -> None:
    """Raise `SetupError` before anything is changed in a directory that was passed by mistake."""
    if problem := describe_nested_store(directory):
        raise SetupError(problem)
    try:
        with suppress(OSError):
            check_empty(directory)
    except SetupError:
        # In the order in which they are renamed, because another process may be creating a store.
        is_new = os.path.exists(os.path.join(directory, NEW_LOCAL_ID_FILE))
        if not (is_new or find_directory_mode(directory)):
            raise


def _create_private_directory(path: str) -> None:
    with suppress(FileNotFoundError):
        check_owner(path)
    os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
    with suppress(FileExistsError):
        os.mkdir(path, 0o700)
    check_owner(path)
    # Copies and Kubernetes' fsGroup open directories to other users.
    if stat.S_ISDIR(mode := os.lstat(path).st_mode) and mode & 0o077:
        os.chmod(path, 0o700)
    check_run_dir(path)


def check_empty(directory: str) -> None:
    """Raise `SetupError` if a directory that has no member has other files. Hidden ones, such as
    ``.gitkeep``, do not count."""
    names = {name.removesuffix(".part") for name in os.listdir(directory) if name[0] != "."}
    if unexpected := names.difference(_FILES_WITHOUT_DATA):
        if UNFINISHED_RESTORE_FILE in names and "data" not in names:
            raise SetupError(
                f"{directory} has an unfinished restore: run `kvorumutl restore-local` again. Only"
                " if you want an empty store instead, delete the directory"
            )
        if names & {"data.new", "data.loaded"} or any(
            os.path.isdir(os.path.join(directory, parent, "member", "wal"))
            for parent in ("", "data")
        ):
            raise _make_restore_error(directory)
        raise SetupError(
            f"{directory} contains {min(unexpected)}, but is not a store that this version of"
            " Kvorum has created: data_dir must be empty at the first start"
        )


def check_not_plain_restore(member_dir: MemberDir, *own_ids: str) -> None:
    """Raise `SetupError` if the member's data was replaced with the result of a plain restore,
    whose revisions may be lower, and whose logins do not fit. Only a restore writes a Raft snapshot
    in the first term. Its log begins with the members, and if it was made for this directory, a
    name contains one of these IDs."""
    member = Path(member_dir.data_dir, "member")
    if (member / datadir_manifest.FILE_NAME).exists() or not any(member.glob(f"snap/{1:016x}-*")):
        return
    with suppress(FileNotFoundError), open(member / "wal" / f"{0:016x}-{0:016x}.wal", "rb") as log:
        start = log.read(1 << 16)
        if not any(one and one.encode() in start for one in own_ids):
            raise _make_restore_error(member_dir.path)


def _make_restore_error(directory: str) -> SetupError:
    command = format_command("kvorumutl", "restore-local", "BACKUP", "--data-dir", directory)
    return SetupError(
        f"{directory} has data that embed.local and embed.join have not created, such as that of a"
        f" plain or unfinished restore. Move it away, and run `{command}`"
    )
