"""The files of a node."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvorum._common.directory_format import record_directory_format
from kvorum._common.fsync import fsync_directory
from kvorum._common.member_env_file import INSTANCE_STATE_FILE, DirectoryMode
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._common.stored_formats import JOIN_DIRECTORY
from kvorum._hosting.attachment.ipc import JoinOptions
from kvorum._hosting.autocluster.bootstrap_protocol import (
    KnownMember,
    PersistentNodeState,
    get_directory_id,
)
from kvorum._hosting.autocluster.derived_credentials import DerivedCredentials, install_ca
from kvorum._hosting.autocluster.identity import KnownCluster
from kvorum._hosting.autocluster.node_state import state_from_json, state_to_json
from kvorum._hosting.daemon.attached_app_processes import AttachedAppProcesses
from kvorum._hosting.daemon.run_dir_lock import RunDirLock, check_empty, check_not_plain_restore
from kvorum._hosting.provisioning import default_settings
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_certificate import (
    load_member_config,
    write_member_certificate,
)
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.recovery_files import RecoveryFiles
from kvorum._member.server.repair import datadir_manifest
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.segment_names import wal_exists

_CLUSTER_FILE: Final = "cluster.json"


class NodeDirectory(MemberDir):
    """The ``data_dir`` of `kvorum.embed.join`. Its methods raise OSError."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.recovery = RecoveryFiles(self)
        self._removed_data_dir = f"{self.data_dir}.removed"
        self.credentials: list[DerivedCredentials] = []
        """One for each accepted secret, starting with the current one."""

    def lock(self, apps: AttachedAppProcesses[JoinOptions]) -> None:
        """See `RunDirLock`."""
        self.check_format()
        if (
            os.path.exists(self.data_dir)
            and self.mode is DirectoryMode.UP
            and not apps.options.cluster
        ):
            self.require_mode(DirectoryMode.JOIN)
        self._lock = RunDirLock(self.path, apps, "each instance needs its own data_dir")
        record_directory_format(self.path, JOIN_DIRECTORY)

    def is_deleted(self) -> bool:
        """Whether the directory that this process has locked, or the state in it, is gone."""
        try:
            os.stat(self._join_path(INSTANCE_STATE_FILE))
        except OSError as error:
            return isinstance(error, FileNotFoundError)
        return self._lock.is_deleted()

    def end_local_mode(self) -> None:
        """From now on, ``embed.local`` refuses the directory."""
        os.unlink(self.local_id_file)
        fsync_directory(self.path)

    def check_empty(self) -> None:
        check_empty(self.path)

    def check_own_data(self, state: PersistentNodeState) -> None:
        """A cluster that has grown from a local store has that store's ID as its token."""
        ids = get_directory_id(state.name), state.cluster, self.read_local_id()
        check_not_plain_restore(self, *ids)

    def load_state(self) -> PersistentNodeState | None:
        """Return the state; None if there is no file. Raises `SetupError` if it is damaged."""
        path = self._join_path(INSTANCE_STATE_FILE)
        if not os.path.exists(path):
            return None
        try:
            return state_from_json(json.loads(read_text_or_empty(path)))
        except (KeyError, TypeError, ValueError):
            raise SetupError(
                f"{path} is damaged: if a majority of the members is running, delete {self.path},"
                " and this instance joins again"
            ) from None

    def save_state(self, state: PersistentNodeState) -> None:
        write_private_file(self._join_path(INSTANCE_STATE_FILE), json.dumps(state_to_json(state)))

    def load_cluster(self) -> KnownCluster:
        """A damaged file counts as a missing one. Without an ID, the node restores nothing."""
        with suppress(KeyError, TypeError, ValueError):
            data = json.loads(read_text_or_empty(self._join_path(_CLUSTER_FILE)))
            return KnownCluster(data["id"], tuple(KnownMember(*row) for row in data["members"]))
        return KnownCluster()

    def save_cluster(self, cluster: KnownCluster) -> None:
        write_private_file(self._join_path(_CLUSTER_FILE), json.dumps(cluster._asdict()))

    def has_wal(self) -> bool:
        return wal_exists(Path(self.data_dir, "member", "wal"))

    def read_log_end(self) -> tuple[int, ...]:
        """See `NodeStatusMessage.log_end`. It is empty if the log cannot be read."""
        from kvorum._hosting.provisioning.survey import (
            read_log_end,  # a standby rarely needs the server
        )

        with suppress(OSError, SetupError, WALError):
            log = read_log_end(load_member_config(self.config_file))
            return log.cluster, *log.last_entry
        return ()

    def has_served(self) -> bool:
        """Whether a member has run since the data was restored or recovered."""
        return Path(self.data_dir, "member", datadir_manifest.FILE_NAME).exists()

    def has_any_data(self) -> bool:
        """Whether there may be a database or a log, even a damaged or a discarded one."""
        errors: list[OSError] = []
        for root in (self.data_dir, self._removed_data_dir):
            for directory, _, files in os.walk(root, onerror=errors.append, followlinks=True):
                if files and os.path.basename(directory).startswith(("snap", "wal")):
                    return True
        return any(not isinstance(error, FileNotFoundError) for error in errors)

    def quarantine_data(self) -> None:
        """Move the data of a former member out of the way. The most recent one is kept."""
        if os.path.exists(self.data_dir):
            shutil.rmtree(self._removed_data_dir, ignore_errors=True)
            os.rename(self.data_dir, self._removed_data_dir)

    def install_credentials(self, secrets: Sequence[str], *, is_bound: bool) -> str:
        """Return the password of the machines' user. See `install_ca`."""
        self.credentials = list(map(DerivedCredentials, secrets))
        install_ca(self, self.credentials, is_bound=is_bound)
        return self.credentials[0].password

    def save_secret_problem(self, problem: str) -> None:
        with suppress(OSError):  # a full disk must not keep the node from working
            if problem:
                write_private_file(self.secret_problem_file, problem)
            else:
                os.unlink(self.secret_problem_file)

    def save_access(self, access: AdminConnectionSettings) -> None:
        others = (self.load_access() or access).members
        write_private_file(self.access_file, access._replace(members=others).format_env_file())

    def save_config(self, settings: dict[str, Any], backup_to: str) -> None:
        """Write the member's settings, and the files that they refer to."""
        credentials = self.credentials
        write_private_file(self.password_file, "".join(f"{one.password}\n" for one in credentials))
        settings = settings | {"admin-password-file": self.password_file}
        if backup_to:
            write_private_file(self.signing_key_file, credentials[0].signing_key.encode().decode())
            settings |= {"backup-to": backup_to, "backup-signing-key": self.signing_key_file}
        text = default_settings.render_config_file(settings, header=default_settings.JOIN_HEADER)
        write_private_file(self.config_file, text)
        write_member_certificate(self, load_member_config(self.config_file))
