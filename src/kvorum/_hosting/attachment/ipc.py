"""The options and the socket that an application shares with the member's process."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from hmac import compare_digest
from typing import Any, ClassVar, Final

from kvorum._common.run_dir import RUN_DIR, check_owner, check_run_dir
from kvorum._wire.net.unix_sockets import shorten_socket_path

LONG_WAIT_SECONDS: Final = 3.0
"""Waits that are shorter than this are normal, and are not logged."""
STOP_TIMEOUT_SECONDS: Final = 8.0
"""How long a member may take to stop before its process is ended anyway."""
HANDOVER_SECONDS: Final = 20.0
"""Together with `STOP_TIMEOUT_SECONDS`, this is less than the 30 seconds that Kubernetes allows by
default."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """What an application tells the member's process first."""

    function: ClassVar[str]
    module: ClassVar[str]
    """What the process runs."""
    subject: ClassVar[str]
    """What the application uses, for messages. ``action`` is what it does first."""
    action: ClassVar[str]

    data_dir: str
    handover: float = 0.0
    """How long a member that leaves waits for its replacement, in seconds."""
    cluster: str = ""
    """The token of the cluster, or the ID of the store, that this application has used. Unlike the
    data directory, it cannot be deleted, so the application never continues with different data."""
    started: float = 0.0
    """When the application called the function, in seconds since 1970."""
    process: str = ""
    """The ID and the name of the application's process, for messages."""
    waits: bool = False
    """Whether the application is blocked until the instance is ready."""
    is_command: bool = False
    """Whether the application is ``kvorum up --instances``. Its settings may name its standard
    error, and files in its working directory."""

    def accepts_cluster(self, token: str) -> bool:
        """Whether the application may use this cluster. A recovery appends to the token, and other
        nodes may not have heard of it yet."""
        return token.startswith(self.cluster) or self.cluster.startswith(token)

    def encode(self) -> str:
        # The previous release's member may still be running, and reads the kind from ``instances``.
        return json.dumps({"instances": None} | vars(self))


@dataclass(frozen=True, kw_only=True)
class LocalOptions(Options):
    function, module = "embed.local", "kvorum._hosting.local_store"
    subject, action = "store", "open the store"


@dataclass(frozen=True, kw_only=True, repr=False)  # without the secret, which may end up in a log
class JoinOptions(Options):
    function, module = "embed.join", "kvorum._hosting.autocluster"
    subject, action = "cluster", "join the cluster"

    instances: list[str]
    secret: str
    """In hexadecimal."""
    address: str
    members: int
    replace_after: float
    create: bool
    fallback_secrets: Sequence[str] = ()
    secret_problem: str = ""
    """Why one of the secrets may be public: see `public_secrets`."""
    backup_to: str = ""
    restore_from: str = ""
    encrypt_backups: bool | None = None
    """None continues with the choice that the archive has recorded."""
    settings: dict[str, str] = field(default_factory=dict)
    """The initial values of a new cluster's settings, by name."""
    overrides: dict[str, Any] = field(default_factory=dict)
    """The member's settings from ``kvorum up --config-file``."""

    def describe_difference(self, other: JoinOptions) -> str:
        """Return what keeps ``other`` from sharing a member with these options, or nothing."""
        if not compare_digest(" ".join(self.secrets), " ".join(other.secrets)):
            return "a different secret or fallback_secrets"
        if self.encrypt_backups != other.encrypt_backups:
            return "a different encrypt_backups"
        return "" if self.backup_to == other.backup_to else "a different backup_to"

    @property
    def has_archive(self) -> bool:
        """Whether a new cluster has to look for the backups of an earlier one."""
        return bool(self.restore_from or self.backup_to)

    @property
    def secrets(self) -> list[str]:
        """All accepted secrets, starting with the current one."""
        return list(dict.fromkeys([self.secret, *self.fallback_secrets]))


def decode_options(line: bytes) -> Options | None:
    """Return None if the application has sent none. Fields of later releases are ignored."""
    with suppress(ValueError, TypeError, KeyError):
        data = json.loads(line)
        kind = JoinOptions if data["instances"] else LocalOptions
        return kind(**{one.name: data[one.name] for one in fields(kind) if one.name in data})
    return None


def get_pid_namespace() -> str:
    """Return the name of the namespace in which this process's ID is valid; empty if the system has
    none. Containers can share a data directory, but not their process IDs."""
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""


def get_join_socket(data_dir: str) -> str:
    """Return the path of the socket through which other applications share the member."""
    return os.path.join(data_dir, RUN_DIR, "join.sock")


def connect_to_member_process(data_dir: str) -> socket.socket | None:
    """Connect to the process that runs the member of this directory; None if there is none, or if
    it is stopping or may be another user's."""
    path, connection = get_join_socket(data_dir), socket.socket(socket.AF_UNIX)
    connection.settimeout(None)  # the application may have set a default
    try:
        check_run_dir(os.path.dirname(path))
        check_owner(path)
        with shorten_socket_path(path) as short_path:
            connection.connect(short_path)
    except OSError:
        connection.close()
        return None
    return connection


def read_lines(connection: socket.socket) -> Iterator[bytes]:
    """Yield lines until the connection ends. Unlike ``makefile``, this does not keep the socket
    from being closed."""
    rest = b""
    while True:
        try:
            data = connection.recv(1 << 16)
        except OSError:
            return
        if not data:
            return
        *lines, rest = (rest + data).split(b"\n")
        yield from lines
