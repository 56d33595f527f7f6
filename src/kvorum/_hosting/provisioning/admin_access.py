"""The endpoints and credentials of a cluster's administrator, and their file ``kvorumctl.env``."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum._common.member_env_file import MEMBERS_VARIABLE, format_env_file, read_env_file_or_empty
from kvorum._common.private_files import read_text_or_empty, write_private_file

# Every start of a member imports this module, but does not need a client. So only the functions
# that need one import it.
if TYPE_CHECKING:
    from kvorum.client import Client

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
        return format_env_file(
            {_get_env_name(name): value for name, value in self._asdict().items()}
        )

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


def explain_refused_password(path: str) -> str:
    """Return what to do if the cluster refuses the password in this access file."""
    return (
        f"The password is from {path}. If it was changed, or restored from a backup, put the"
        " cluster's current one into that file as ETCDCTL_PASSWORD, on every machine."
    )


def read_access_file(path: str) -> AdminConnectionSettings | None:
    """Return None if the file is missing or incomplete, or if this user cannot read it."""
    variables = {MEMBERS_VARIABLE: "", **read_env_file_or_empty(path)}
    try:
        return AdminConnectionSettings(
            *(variables[_get_env_name(name)] for name in AdminConnectionSettings._fields)
        )
    except KeyError:
        return None


def update_access_file(path: str, changes: Mapping[str, str]) -> None:
    """Change fields of `AdminConnectionSettings`, and keep all other lines. Raises OSError."""
    updates = {_get_env_name(name): value for name, value in changes.items()}
    with _ACCESS_FILE_LOCK:
        variables = read_env_file_or_empty(path)
        if variables and variables | updates != variables:
            # A later line wins, so a line in another form than this can stay.
            lines = read_text_or_empty(path).splitlines()
            kept = "".join(f"{line}\n" for line in lines if line.partition("=")[0] not in updates)
            write_private_file(path, kept + format_env_file(updates))
