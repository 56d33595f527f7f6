"""Creates the systemd unit for a member."""

from __future__ import annotations

import os
import pwd
import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import SYSTEM_DIR

_UNQUOTED_WORD: Final = re.compile(r"[\w@%+=:,./-]+", re.ASCII)
_VARIABLE_NAME: Final = re.compile(r"\w+", re.ASCII)
_NOT_UTF8: Final = re.compile("[\ud800-\udfff]")
_QUOTED_ESCAPES: Final = str.maketrans(
    {"\\": "\\\\", '"': '\\"', "\n": "\\n", "\t": "\\t", "\r": "\\r"}
)
_ENV_FILE_ESCAPES: Final = str.maketrans({char: f"\\{char}" for char in '\\"$`'})


class SystemdUnitSettings(NamedTuple):
    """The command of a member, and the settings that it takes from the terminal."""

    command: list[str]
    """The program's absolute path and its arguments."""
    writable_dirs: list[str]
    """The directories that the member writes to."""
    required_paths: list[str]
    """The files of the existing member. If they are missing, the service must not start a new
    one."""
    owner: int | None
    """The user ID of the member; None for a dynamic user of systemd."""
    variables: dict[str, str]
    """Environment variables that every user of the machine can read."""
    secrets: dict[str, str]
    """Environment variables in a file that only root can read."""
    working_dir: str = ""
    """The working directory; empty for none."""
    archive_dir: str = ""
    """The directory for backups, if it is not in systemd's state directory. The member also runs if
    this directory is not mounted."""
    is_instance: bool = False
    """Whether the command is ``kvorum up --instances``, whose member is a child process."""


_UNIT_TEMPLATE: Final = """\
# Written by `kvorum service install`. To change a setting: systemctl edit kvorum
[Unit]
Description=Kvorum, a member of a replicated key-value store
Wants=network-online.target
After=network-online.target remote-fs.target
{conditions}
[Service]
{start}{context}# A member that was removed from its cluster exits with 0, and is not restarted.
Restart=on-failure
RestartSec=5

# Each client and each peer uses a file descriptor.
LimitNOFILE=65536
# If memory runs out, the kernel stops other processes first.
OOMScoreAdjust=-500

{user}UMask=0077
CapabilityBoundingSet=
LockPersonality=yes
PrivateDevices=yes
PrivateUsers=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectProc=invisible
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged @resources
# Lets background work run at a lower priority. Without capabilities, it cannot raise a priority.
SystemCallFilter=setpriority
SystemCallErrorNumber=EPERM
# MemoryDenyWriteExecute is not set, because Python's ctypes needs such memory with old versions of
# libffi.

[Install]
WantedBy=multi-user.target
"""

_MEMBER_START: Final = """\
Type=notify
# A member is ready once its cluster has a majority. Wait for that without a time limit.
TimeoutStartSec=infinity
"""

_INSTANCE_START: Final = """\
Type=exec
# Signal only the instance, so that it can hand over before it stops its member.
KillMode=mixed
"""

_DYNAMIC_USER_SECTION: Final = """\
# A user that only exists for this service, and can only write to /var/lib/kvorum.
# At the first start, systemd changes the owner of the existing files there to this user.
DynamicUser=yes
StateDirectory=kvorum
StateDirectoryMode=0700
"""

_FIXED_USER_TEMPLATE: Final = """\
# The owner of the member's files. The service can only write to these directories.
User={user}
ReadWritePaths={writable_paths}
NoNewPrivileges=yes
PrivateTmp=yes
ProtectSystem=strict
RestrictSUIDSGID=yes
"""


def render_unit(service: SystemdUnitSettings, secrets_file: str) -> str:
    """Return the text of the unit. Raises SetupError if systemd would misread a path."""
    conditions = [f"RequiresMountsFor={_quote_paths(service.writable_dirs)}"]
    if service.required_paths:
        conditions.append("# If these files are missing, do not start a new and empty member.")
    conditions += [f"AssertPathExists={_escape_path(path)}" for path in service.required_paths]
    context = [
        f"Environment={_quote_word(f'{name}={value}')}" for name, value in service.variables.items()
    ]
    if service.secrets:
        context.append(f"EnvironmentFile={_escape_path(secrets_file)}")
    if service.working_dir:
        # Because of the dash, the service also starts if the directory does not exist.
        context.append(f"WorkingDirectory=-{_escape_path(service.working_dir)}")
    executable, *arguments = service.command
    # systemd replaces variables in the arguments, but not in the program's path.
    words = [
        _quote_paths([executable]),
        *(_quote_word(word.replace("$", "$$")) for word in arguments),
    ]
    context.append(f"ExecStart={' '.join(words)}")
    user = _DYNAMIC_USER_SECTION
    if service.owner is not None:
        # Because of the dash, a directory that is missing is not an error.
        writable_dirs = [
            *service.writable_dirs,
            *([f"-{service.archive_dir}"] if service.archive_dir else []),
        ]
        user = _FIXED_USER_TEMPLATE.format(
            user=_escape_path(_get_user_name(service.owner)),
            writable_paths=_quote_paths(writable_dirs),
        )
    return _UNIT_TEMPLATE.format(
        conditions=_join_lines(conditions),
        start=_INSTANCE_START if service.is_instance else _MEMBER_START,
        context=_join_lines(context),
        user=user,
    )


def is_in_state_dir(path: str) -> bool:
    """Whether a path is in the directory that systemd assigns to a dynamic user."""
    return f"{path}/".startswith(f"{SYSTEM_DIR}/")


def render_environment_file(variables: Mapping[str, str]) -> str:
    """Return the contents of a file for ``EnvironmentFile=``. Raises SetupError."""
    for name, value in variables.items():
        if not _VARIABLE_NAME.fullmatch(name) or _NOT_UTF8.search(value):
            raise SetupError(
                f"systemd cannot pass on the variable {name!r}, because its name has special"
                " characters, or its value is not UTF-8. Unset it, then run this command again."
            )
    return _join_lines(
        f'{name}="{value.translate(_ENV_FILE_ESCAPES)}"' for name, value in variables.items()
    )


def _join_lines(lines: Iterable[str]) -> str:
    return "".join(f"{line}\n" for line in lines)


def _check_path(path: str) -> str:
    """Paths have no escape sequences in a unit. A backslash at the end would continue the line, and
    a space there would be dropped."""
    if not path.isprintable() or path.endswith(("\\", " ")):
        raise SetupError(
            f"systemd cannot use the path {path!r}, because it has a control character, or ends"
            " with a space or a backslash. Rename it, then run this command again."
        )
    return path


def _escape_path(path: str) -> str:
    """Escape a path for settings that consist of one path."""
    return _check_path(path).replace("%", "%%")


def _quote_paths(paths: Iterable[str]) -> str:
    return " ".join(_quote_word(_check_path(path)) for path in paths)


def _quote_word(word: str) -> str:
    """Escape one word for systemd, where % starts a specifier, and quoted strings are as in C."""
    text = word.replace("%", "%%")
    if _UNQUOTED_WORD.fullmatch(text):
        return text
    escaped = "".join(map(_escape_unprintable, text.translate(_QUOTED_ESCAPES)))
    return f'"{escaped}"'


def _escape_unprintable(char: str) -> str:
    return char if char.isprintable() else "".join(f"\\x{byte:02x}" for byte in os.fsencode(char))


def _get_user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def get_group_ids(uid: int) -> list[int]:
    """Return the groups of a service that runs as this user."""
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        return []
    return os.getgrouplist(user.pw_name, user.pw_gid)
