"""Makes the suggested commands reach the cluster that ``doctor`` was asked about."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from kvorum._cli.ctl.local_member_defaults import OTHER_MEMBERS_KEY
from kvorum._cli.framework.argparser import Invocation
from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum._common.shell_commands import format_command
from kvorum._hosting.provisioning.member_dir import find_local_member_dir
from kvorum._operations.sidecar.insight.rules.commands import RECOVER, START_MEMBER
from kvorum._wire.pb import insightpb as pb

_PROGRAM: Final = "kvorumctl"
_COMMAND_IN_TEXT: Final = re.compile(f"`({_PROGRAM} [^`]*)`(?= on ([^ ,]*[^ ,.])|)")
"""A command in a text, and the machine if the text goes on to name one."""
_ENDPOINT_FLAGS: Final = ("endpoints", "discovery-srv", "discovery-srv-name")
_SECURITY_FLAGS: Final = (
    *("insecure-discovery", "cacert", "cert", "key", "insecure-transport"),
    *("insecure-skip-tls-verify", "user"),
)
"""Passwords and tokens are left out, because the output may be shared."""
_UNKNOWN_DIRECTORY: Final = f"{DIR_ENV_VAR}=DIRECTORY "
"""Unless the user replaces the word, the command fails instead of reaching another cluster."""


class _CommandTarget:
    """Tells commands where the diagnosed cluster is."""

    def __init__(
        self, diagnosis: pb.DiagnoseResponse, invocation: Invocation, environ: Mapping[str, str]
    ) -> None:
        self._members = {member.name: member for member in diagnosis.members}
        self._invocation = invocation
        self._environ = environ
        self._is_local = OTHER_MEMBERS_KEY in invocation.explicit_flags

    def add_to_command(self, command: str, machine: str) -> str:
        """``machine`` is the member on whose machine the command runs, or empty for this one."""
        if not command.startswith(f"{_PROGRAM} "):
            return command
        start = self._format_start_on(machine, command) if machine else self._format_start_here()
        return start + command.removeprefix(_PROGRAM)

    def add_to_text(self, text: str, machine: str) -> str:
        """``machine`` applies to the commands for which the text names none."""
        text = _COMMAND_IN_TEXT.sub(
            lambda match: f"`{self.add_to_command(match[1], match[2] or machine)}`", text
        )
        # Without the directory, this would create an empty cluster in the default one.
        return text.replace(f"`{START_MEMBER}", f"`{self._format_own_directory()}{START_MEMBER}")

    def _format_own_directory(self) -> str:
        directory = self._environ.get(DIR_ENV_VAR)
        return _format_variable(DIR_ENV_VAR, os.path.abspath(directory)) if directory else ""

    def _format_start_here(self) -> str:
        if self._is_local:
            return self._format_own_directory() + _PROGRAM
        # A variable may have been set only for `doctor`, and not in the shell.
        variables = (_get_variable_name(flag) for flag in _ENDPOINT_FLAGS)
        prefix = "".join(
            _format_variable(name, self._environ[name])
            for name in variables
            if name in self._environ
        )
        return prefix + self._format_program(*_ENDPOINT_FLAGS, *_SECURITY_FLAGS)

    def _format_start_on(self, machine: str, command: str) -> str:
        """Another machine has its own addresses and files."""
        member = self._members.get(machine, pb.MemberReport())
        # Members that are not responding do not say what manages them.
        is_managed = member.managed or (
            not member.release and any(other.managed for other in self._members.values())
        )
        if is_managed or command == RECOVER or not member.client_urls:
            return self._format_directory_of(member) + _PROGRAM
        endpoint = _format_variable(_get_variable_name("endpoints"), member.client_urls[0])
        return endpoint + (_PROGRAM if self._is_local else self._format_program(*_SECURITY_FLAGS))

    def _format_directory_of(self, member: pb.MemberReport) -> str:
        directory = os.path.dirname(member.data_dir) if member.managed else ""
        is_default_here = self._is_local and DIR_ENV_VAR not in self._environ
        if is_default_here and directory in ("", find_local_member_dir(self._environ).path):
            return ""
        return _format_variable(DIR_ENV_VAR, directory) if directory else _UNKNOWN_DIRECTORY

    def _format_program(self, *flags: str) -> str:
        return format_command(_PROGRAM, *_list_flags(flags, self._invocation, self._environ))


def add_target_to_commands(
    diagnosis: pb.DiagnoseResponse, invocation: Invocation, environ: Mapping[str, str]
) -> None:
    """Make each command say where the cluster is."""
    target = _CommandTarget(diagnosis, invocation, environ)
    for finding in (*diagnosis.findings, *diagnosis.next):
        # Without a command of its own, a finding's machine is that of the commands in its text.
        finding.figures = target.add_to_text(finding.figures, "" if finding.command else finding.on)
        finding.command = target.add_to_command(finding.command, finding.on)


def _format_variable(name: str, value: str) -> str:
    return f"{name}={format_command(value)} "


def _get_variable_name(flag: str) -> str:
    return f"ETCDCTL_{flag.replace('-', '_').upper()}"


def _list_flags(
    names: Iterable[str], invocation: Invocation, environ: Mapping[str, str]
) -> Iterator[str]:
    for name in names:
        # A flag is refused if its variable is set, too.
        if _get_variable_name(name) in environ or name not in invocation.explicit_flags:
            continue
        value = invocation[name]
        if name == "user":
            value = value.partition(":")[0]  # the command asks for the password
        elif isinstance(value, bool):
            value = str(value).lower()
        elif not isinstance(value, str):
            value = ",".join(value)
        yield f"--{name}={value}"
