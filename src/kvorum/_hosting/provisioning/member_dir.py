"""The directory of a member that ``kvorum up`` created: where it is, and which files it has."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

from kvorum._common.directory_format import MARKER_FILE
from kvorum._common.member_env_file import (
    CLIENT_ENV_FILE,
    DIR_ENV_VAR,
    INSTANCE_STATE_FILE,
    LOCAL_ID_FILE,
    NEW_LOCAL_ID_FILE,
    DirectoryMode,
    find_directory_mode,
)
from kvorum._common.nested_stores import describe_nested_store
from kvorum._common.private_files import read_text_or_empty, write_gitignore
from kvorum._common.run_dir import RUN_DIR
from kvorum._hosting.provisioning.admin_access import (
    AdminConnectionSettings,
    read_access_file,
    update_access_file,
)
from kvorum._hosting.provisioning.errors import ModeError, SetupError

SYSTEM_DIR: Final = "/var/lib/kvorum"
_OWN_NAMES: Final = (
    *("data", "data.new", "data.loaded", "data.removed", "tls", RUN_DIR, CLIENT_ENV_FILE),
    *("kvorum.yaml", "kvorum.yaml.new", "kvorum.log", "kvorum-*.log*", "backup.env", "address"),
    *("join.key", "join.backups", "replaced", "waiting", "recovery.lock", "cluster.json"),
    *(INSTANCE_STATE_FILE, LOCAL_ID_FILE, NEW_LOCAL_ID_FILE, MARKER_FILE),
)
"""Everything that Kvorum writes into a member's directory."""


class MemberDir:
    """The paths of a member's files. Only their owner can read them."""

    def __init__(self, path: str) -> None:
        self.path = os.path.abspath(path)
        self.config_file = self._join_path("kvorum.yaml")
        """Once this file exists, the member is complete, except for its certificate, which each
        start issues."""
        self.draft_config_file = self._join_path("kvorum.yaml.new")
        self.data_dir = self._join_path("data")
        self.bootstrap_data_dir = self._join_path("data.new")
        """The data of a new cluster until all of its users exist."""
        self.log_file = self._join_path("kvorum.log")
        self.access_file = self._join_path(CLIENT_ENV_FILE)
        self.ca_cert_file = self._join_path("tls", "authority.pem")
        self.ca_key_file = self._join_path("tls", "authority.key")
        self.cert_file = self._join_path("tls", "member.pem")
        """The member's certificate with its key, so that both change in one step."""
        self.join_key_file = self._join_path("join.key")
        """The private key that decrypts the cluster's secrets while this machine joins. It is
        deleted once they have arrived."""
        self.address_file = self._join_path("address")
        """The advertised address, as of the last start at which the machine had it."""
        self.backup_env_file = self._join_path("backup.env")
        """The environment variables with the credentials for the backup archive."""
        self.staged_backup_file = self._join_path("join.backups")
        """The cluster's backup settings, stored here until this machine has joined."""
        self.password_file = self._join_path("tls", "passwords")
        """With ``embed.join``: the passwords of the machines' user, one for each secret."""
        self.signing_key_file = self._join_path("tls", "backup.key")
        """The key that signs backups, which is derived from the cluster's secrets."""
        self.run_dir = self._join_path(RUN_DIR)
        self.local_id_file = self._join_path(LOCAL_ID_FILE)
        self.recovery_lock_file = self._join_path("recovery.lock")
        self.wait_reason_file = self._join_path("waiting")
        self.secret_problem_file = self._join_path(RUN_DIR, "secret-problem")
        """Why a secret of this instance may be public, for ``doctor``."""
        self.replaced_member_file = self._join_path("replaced")
        """The member that this machine replaces, as the user typed it. After an interruption, that
        member may already be removed from the cluster."""

    def _join_path(self, *names: str) -> str:
        return os.path.join(self.path, *names)

    def create(self) -> None:
        """Create the directory unless it exists, and hide its files from Git. Raises OSError, and
        `SetupError` if it would become a store inside another one."""
        if problem := describe_nested_store(self.path):
            raise SetupError(problem)
        os.makedirs(self.path, mode=0o700, exist_ok=True)
        write_gitignore(self.path, _OWN_NAMES)

    @property
    def mode(self) -> DirectoryMode | None:
        return find_directory_mode(self.path)

    def check_format(self) -> None:
        """Raise `SetupError` if an earlier or a later release has written this directory. Call this
        before anything in it is changed."""
        from kvorum._hosting.assembly.format_check import (
            describe_other_data_format,  # needs the server
        )

        if problem := describe_other_data_format(self.data_dir):
            raise SetupError(problem)

    def require_mode(self, expected: DirectoryMode) -> None:
        """Raise `ModeError` if something else has created this directory. See `check_format`."""
        self.check_format()
        if (mode := self.mode) not in (None, expected):
            raise ModeError(
                f"{self.path} belongs to {mode.value}: start it that way, or choose another"
                " directory"
            )

    @property
    def has_member(self) -> bool:
        return os.path.exists(self.config_file) and os.path.exists(self.data_dir)

    def read_local_id(self) -> str:
        """Return the ID of a store of ``embed.local``; empty for any other directory."""
        return read_text_or_empty(self.local_id_file).strip()

    def load_access(self) -> AdminConnectionSettings | None:
        """Return the cluster's credentials; None if they are missing or this user cannot read
        them."""
        return read_access_file(self.access_file)

    def update_access(self, **changes: str) -> None:
        """Change fields of the cluster's credentials. Raises OSError."""
        update_access_file(self.access_file, changes)


def get_default_member_path(environ: Mapping[str, str]) -> str:
    """Return the directory of this user's member."""
    if path := environ.get(DIR_ENV_VAR):
        return path
    return SYSTEM_DIR if os.geteuid() == 0 else _get_user_member_path(environ)


def _get_user_member_path(environ: Mapping[str, str]) -> str:
    base_dir = environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    return os.path.join(base_dir, "kvorum")


def find_local_member_dir(environ: Mapping[str, str]) -> MemberDir:
    """Return the directory of the member on this machine: the user's own, or else the system's."""
    user_dir = MemberDir(get_default_member_path(environ))
    if environ.get(DIR_ENV_VAR) or os.access(user_dir.access_file, os.R_OK):
        return user_dir
    return MemberDir(SYSTEM_DIR)


def find_member_dir_by_data_dir(data_dir: str) -> MemberDir | None:
    """Return the directory of the member with this data; None unless it belongs to a cluster that
    Kvorum manages."""
    member_dir = MemberDir(os.path.dirname(os.path.abspath(data_dir)))
    is_managed = member_dir.mode in (DirectoryMode.UP, DirectoryMode.JOIN)
    return member_dir if is_managed and member_dir.data_dir == os.path.abspath(data_dir) else None
