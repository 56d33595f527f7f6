"""The files and the settings of a store."""

from __future__ import annotations

import json
import os
import secrets
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvorum._common.directory_format import record_directory_format
from kvorum._common.fsync import durable_rename
from kvorum._common.member_env_file import (
    INSTANCE_STATE_FILE,
    NEW_LOCAL_ID_FILE,
    DirectoryMode,
    format_socket_url,
)
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._common.run_dir import CLIENT_SOCKET, HOLDERS_DIR, RUN_DIR
from kvorum._common.stored_formats import LOCAL_DIRECTORY
from kvorum._hosting.attachment.ipc import LocalOptions
from kvorum._hosting.daemon.attached_app_processes import AttachedAppProcesses, DataLostError
from kvorum._hosting.daemon.run_dir_lock import RunDirLock, check_empty, check_not_plain_restore
from kvorum._hosting.provisioning.default_quota import choose_quota
from kvorum._hosting.provisioning.errors import ModeError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.config import ServerConfig, cluster_settings, make_config
from kvorum._member.wal.segment_names import wal_exists
from kvorum._wire.net.urls import URL, parse_url

WAL_SEGMENT_BYTES: Final = 2 << 20
"""The log reserves two segments in advance. etcd's have 64 MB."""
_LOG_ROTATION: Final = '{"maxsize": 1, "maxbackups": 1}'
_UNREACHABLE_ADVICE: Final = (
    "only processes on one kernel can share a store, and not through a network file system or a"
    " folder that is shared with a virtual machine"
)


class StoreDirectory(MemberDir):
    """Locks the directory, and creates a store in it if there is none. Raises `SetupError`,
    `AlreadyRunningError` and OSError."""

    def __init__(self, apps: AttachedAppProcesses[LocalOptions]) -> None:
        super().__init__(apps.options.data_dir)
        self.holders_dir = self._join_path(RUN_DIR, HOLDERS_DIR)
        self._new_id_file = self._join_path(NEW_LOCAL_ID_FILE)
        self.gone_message = (
            f"the store in {self.path} was deleted or replaced while this program was using it:"
            " restart the program"
        )
        # Before the lock, which creates files.
        self.check_format()
        self.id = self.read_local_id()
        self.check_same_store(apps.options)
        self._check_mode()
        self._lock = RunDirLock(self.path, apps, _UNREACHABLE_ADVICE)
        self._check_mode()
        self.id = self._load_or_create_id()
        check_not_plain_restore(self, self.id)
        self.check_same_store(apps.options)
        # Copies and Kubernetes' fsGroup open files to other users. A volume's root may not be ours.
        for path in (self.path, self.data_dir):
            with suppress(FileNotFoundError, PermissionError):
                if os.stat(path).st_mode & 0o077:
                    os.chmod(path, 0o700)
        os.makedirs(self.holders_dir, mode=0o700, exist_ok=True)
        record_directory_format(self.path, LOCAL_DIRECTORY)

    def is_deleted(self) -> bool:
        return self._lock.is_deleted()

    def check_same_store(self, options: LocalOptions) -> None:
        """Raise `DataLostError` if the application has used another store."""
        if options.cluster not in ("", self.id):
            raise DataLostError(self.gone_message)

    def _check_mode(self) -> None:
        if self.mode is DirectoryMode.JOIN and not self._is_unused_instance():
            raise ModeError(
                f"{self.path} belongs to a cluster of embed.join or `kvorum up --instances`, so"
                " embed.local cannot use it: call embed.join, set KVORUM_DIR to it and call"
                " Client(), or choose another directory"
            )
        if os.path.exists(self.config_file) and self.mode is DirectoryMode.UP:
            self.require_mode(DirectoryMode.LOCAL)

    def _is_unused_instance(self) -> bool:
        """Whether ``embed.join`` has been here, but has never found or proposed a cluster."""
        try:
            state = json.loads(read_text_or_empty(self._join_path(INSTANCE_STATE_FILE)))
            return not (state["cluster"] or state["proposal"])
        except (KeyError, TypeError, ValueError):
            return False

    def _load_or_create_id(self) -> str:
        if store_id := self.read_local_id():
            if not wal_exists(Path(self.data_dir, "member", "wal")):
                raise DataLostError(
                    f"the store's data is missing from {self.data_dir}: put it back, or delete"
                    f" {self.path} to start with an empty store"
                )
            return store_id
        if store_id := read_text_or_empty(self._new_id_file).strip():
            return store_id
        check_empty(self.path)
        store_id = secrets.token_hex(16)
        write_private_file(self._new_id_file, f"{store_id}\n")
        return store_id

    @property
    def application_socket(self) -> str:
        """The name of a second socket, which is unique to this store. An application that
        reconnects after ``rm -rf`` must not take another store for its own."""
        return f"{self.id[:16]}.sock"

    def publish(self) -> None:
        """Let other programs find the store. Call this once the member has its files."""
        if os.path.exists(self._new_id_file):
            durable_rename(self._new_id_file, self.local_id_file)
        url = format_socket_url(os.path.join(self.run_dir, CLIENT_SOCKET))
        text = f"ETCDCTL_ENDPOINTS={url}\n"
        if read_text_or_empty(self.access_file) != text:
            write_private_file(self.access_file, text)

    def build_config(self) -> ServerConfig:
        config = make_config(
            name="local",
            data_dir=self.data_dir,
            initial_cluster_token=self.id,
            listen_client_urls=f"unix://{CLIENT_SOCKET}",
            autopilot=True,
            feature_gates="LeaseCheckpoint=false",  # `deadline_file` is more exact
            quota_backend_bytes=choose_quota(self.path, self.data_dir),
            auto_compaction_retention=cluster_settings.INITIAL_RETENTION,
            max_snapshots=2,
            max_wals=1,
            log_outputs=[self.log_file],
            enable_log_rotation=True,
            log_rotation_config_json=_LOG_ROTATION,
        )
        # A path may contain characters that have another meaning in the text of a URL.
        paths = [
            os.path.join(self.run_dir, name) for name in (CLIENT_SOCKET, self.application_socket)
        ]
        return replace(
            config,
            listen_client_urls=tuple(URL("unix", "", path) for path in paths),
            advertise_client_urls=(parse_url(format_socket_url(paths[0])),),
            wal_segment_bytes=WAL_SEGMENT_BYTES,
            explicit=frozenset(),  # so that ``kvorumctl config`` can change them
        )
