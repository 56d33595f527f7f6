"""The directory of a member that ``kvorum up`` created: which files it has, and how to write
them."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.common import member_env_file
from kvorum.common.fsync import durable_rename
from kvorum.common.member_env_file import (
    CLIENT_ENV_FILE,
    DIR_ENV_VAR,
    LOCAL_ID_FILE,
    DirectoryMode,
    find_directory_mode,
)
from kvorum.common.run_dir import RUN_DIR
from kvorum.provisioning.errors import ModeError

# Every start of a member imports this module, but does not need a client. So only the functions
# that need one import it.
if TYPE_CHECKING:
    from kvorum.client import Client

MEMBERS_VARIABLE: Final = "KVORUM_MEMBERS"
"""The variable in ``kvorumctl.env`` that lists the other members for ``kvorumctl doctor``. They are
not among the endpoints, because commands such as ``defrag`` would then run on all of them."""
SYSTEM_DIR: Final = "/var/lib/kvorum"
_ACCESS_FILE_LOCK: Final = threading.Lock()


class AdminConnectionSettings(NamedTuple):
    """The endpoints and credentials of a cluster's administrator. They are stored as etcdctl's
    variables, so that a shell, systemd or ``docker --env-file`` can read them for etcdctl."""

    endpoints: str
    """Comma-separated URLs of this member, or of other members while this one is a learner."""
    user: str
    password: str
    cacert: str = ""
    """The path of the CA's certificate; empty without TLS."""
    members: str = ""
    """The client URLs of the other members, separated by commas."""

    def format_env_file(self) -> str:
        return "".join(f"{_get_env_name(name)}={value}\n" for name, value in self._asdict().items())

    def create_client(self) -> Client:
        from kvorum.client import Client

        return Client(
            self.endpoints, user=self.user, password=self.password, cacert=self.cacert or None
        )

    def create_anonymous_client(self, urls: list[str]) -> Client:
        """Return a client for these servers that does not authenticate."""
        from kvorum.client import Client

        return Client(urls, cacert=self.cacert or None)


def _get_env_name(field: str) -> str:
    return MEMBERS_VARIABLE if field == "members" else f"ETCDCTL_{field.upper()}"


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
        self.replaced_member_file = self._join_path("replaced")
        """The member that this machine replaces, as the user typed it. After an interruption, that
        member may already be removed from the cluster."""

    def _join_path(self, *names: str) -> str:
        return os.path.join(self.path, *names)

    @property
    def mode(self) -> DirectoryMode | None:
        return find_directory_mode(self.path)

    def require_mode(self, expected: DirectoryMode) -> None:
        """Raise `ModeError` if something else has created this directory."""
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
        variables = {MEMBERS_VARIABLE: "", **read_env_file_or_empty(self.access_file)}
        try:
            return AdminConnectionSettings(
                *(variables[_get_env_name(name)] for name in AdminConnectionSettings._fields)
            )
        except KeyError:
            return None

    def update_access(self, **changes: str) -> None:
        """Change fields of `AdminConnectionSettings` in its file, and keep all other lines. Raises
        OSError."""
        updates = {_get_env_name(name): value for name, value in changes.items()}
        with _ACCESS_FILE_LOCK:
            variables = read_env_file_or_empty(self.access_file)
            if variables and variables | updates != variables:
                lines = read_text_or_empty(self.access_file).splitlines()
                lines = [line for line in lines if line.partition("=")[0] not in updates]
                lines += [f"{name}={value}" for name, value in updates.items()]
                write_private_file(self.access_file, "".join(f"{line}\n" for line in lines))


def write_private_file(path: str, content: str) -> None:
    """Write a file atomically, even if the machine fails. Only its owner can read it."""
    directory = os.path.dirname(path)
    os.makedirs(directory, mode=0o700, exist_ok=True)
    temp_path = f"{path}.part"
    # The directory's owner may have put a link there, which root must not write through.
    with suppress(FileNotFoundError):
        os.unlink(temp_path)
    with open(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        # If root edits the files of a service, the service's user must still be able to read them.
        owner = os.stat(directory)
        if os.geteuid() == 0 and owner.st_uid != 0:
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
        file.write(content.encode())
    durable_rename(temp_path, path)


def read_text_or_empty(path: str) -> str:
    """Return the contents of a file; empty if it does not exist."""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read()
    except FileNotFoundError:
        return ""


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


def read_env_file_or_empty(path: str) -> dict[str, str]:
    """Return the variables in a file with lines of ``NAME=value``; empty if it cannot be read."""
    try:
        return member_env_file.read_env_file(path)
    except OSError:
        return {}
