"""The directory of a member that ``kvorum up`` created: which files it has, and how to write
them."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.common import memberdir
from kvorum.common.directories import durable_rename
from kvorum.common.memberdir import ACCESS_FILE, DIR_VARIABLE

# Every start of a member imports this module, but does not need a client. So only the functions
# that need one import it.
if TYPE_CHECKING:
    from kvorum.client import Client

MEMBERS: Final = "KVORUM_MEMBERS"
"""The variable in ``kvorumctl.env`` that lists the other members for ``kvorumctl doctor``. They are
not among the endpoints, because commands such as ``defrag`` would then run on all of them."""
SHARED: Final = "/var/lib/kvorum"
_UPDATING: Final = threading.Lock()


class ClusterAccess(NamedTuple):
    """The endpoints and credentials of a cluster's administrator. They are stored as etcdctl's
    variables, so that a shell, systemd or ``docker --env-file`` can read them for etcdctl."""

    endpoints: str
    """Separated by commas: this member, or others as long as it cannot vote."""
    user: str
    password: str
    cacert: str = ""
    """The path of the CA's certificate; empty without TLS."""
    members: str = ""
    """The client URLs of the other members, separated by commas."""

    def text(self) -> str:
        return "".join(f"{_variable(name)}={value}\n" for name, value in self._asdict().items())

    def client(self) -> Client:
        from kvorum.client import Client

        return Client(
            self.endpoints, user=self.user, password=self.password, cacert=self.cacert or None
        )

    def stranger(self, urls: list[str]) -> Client:
        """Return a client for these servers that does not authenticate."""
        from kvorum.client import Client

        return Client(urls, cacert=self.cacert or None)


def _variable(field: str) -> str:
    return MEMBERS if field == "members" else f"ETCDCTL_{field.upper()}"


class Home:
    """The paths of a member's files. Only their owner can read them."""

    def __init__(self, folder: str) -> None:
        self.folder = os.path.abspath(folder)
        self.config = self._path("kvorum.yaml")
        """Once this file exists, the member is complete, except for its certificate, which each
        start issues."""
        self.draft = self._path("kvorum.yaml.new")
        self.data = self._path("data")
        self.first_data = self._path("data.new")
        """The data of a new cluster until all of its users exist."""
        self.log = self._path("kvorum.log")
        self.access_file = self._path(ACCESS_FILE)
        self.authority = self._path("tls", "authority.pem")
        self.authority_key = self._path("tls", "authority.key")
        self.certificate = self._path("tls", "member.pem")
        """The member's certificate with its key, so that both change in one step."""
        self.join_key = self._path("join.key")
        """The private key that decrypts the cluster's secrets while this machine joins. It is
        deleted once they have arrived."""
        self.address = self._path("address")
        """The advertised address, as of the last start at which the machine had it."""
        self.backup_variables = self._path("backup.env")
        """The environment variables with the credentials for the backup archive."""
        self.join_backups = self._path("join.backups")
        """The cluster's settings for backups, until this machine has joined."""
        self.replaced = self._path("replaced")
        """The member that this machine replaces, as the user typed it. After an interruption, that
        member may already be removed from the cluster."""

    def _path(self, *names: str) -> str:
        return os.path.join(self.folder, *names)

    @property
    def has_member(self) -> bool:
        return os.path.exists(self.config) and os.path.exists(self.data)

    def access(self) -> ClusterAccess | None:
        """Return the cluster's credentials; None if they are missing or this user cannot read
        them."""
        found = {MEMBERS: "", **read_variables(self.access_file)}
        try:
            return ClusterAccess(*(found[_variable(name)] for name in ClusterAccess._fields))
        except KeyError:
            return None

    def update_access(self, **changes: str) -> None:
        """Change fields of `ClusterAccess` in its file, and keep all other lines. Raises
        OSError."""
        new = {_variable(name): value for name, value in changes.items()}
        with _UPDATING:
            found = read_variables(self.access_file)
            if found and found | new != found:
                lines = read(self.access_file).splitlines()
                lines = [line for line in lines if line.partition("=")[0] not in new]
                lines += [f"{name}={value}" for name, value in new.items()]
                write(self.access_file, "".join(f"{line}\n" for line in lines))


def write(path: str, content: str) -> None:
    """Write a file atomically, even if the machine fails. Only its owner can read it."""
    folder = os.path.dirname(path)
    os.makedirs(folder, mode=0o700, exist_ok=True)
    half = f"{path}.part"
    # The directory's owner may have put a link there, which root must not write through.
    with suppress(FileNotFoundError):
        os.unlink(half)
    with open(os.open(half, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        # If root edits the files of a service, the service's user must still be able to read them.
        owner = os.stat(folder)
        if os.geteuid() == 0 and owner.st_uid != 0:
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
        file.write(content.encode())
    durable_rename(half, path)


def read(path: str) -> str:
    """Return the contents of a file; empty if it does not exist."""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read()
    except FileNotFoundError:
        return ""


def folder_for(environ: Mapping[str, str]) -> str:
    """Return the directory of this user's member."""
    if named := environ.get(DIR_VARIABLE):
        return named
    return SHARED if os.geteuid() == 0 else _own(environ)


def _own(environ: Mapping[str, str]) -> str:
    data = environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    return os.path.join(data, "kvorum")


def home_here(environ: Mapping[str, str]) -> Home:
    """Return the directory of the member on this machine: the user's own, or else the system's."""
    own = Home(folder_for(environ))
    if environ.get(DIR_VARIABLE) or os.access(own.access_file, os.R_OK):
        return own
    return Home(SHARED)


def home_with(data_dir: str) -> Home | None:
    """Return the directory of the member with this data; None if ``kvorum up`` did not create
    it."""
    home = Home(os.path.dirname(os.path.abspath(data_dir)))
    is_its = home.data == os.path.abspath(data_dir) and os.path.exists(home.access_file)
    return home if is_its else None


def read_variables(path: str) -> dict[str, str]:
    """Return the variables in a file with lines of ``NAME=value``; empty if it cannot be read."""
    try:
        return memberdir.read_variables(path)
    except OSError:
        return {}
