"""Makes the suggested commands reach the cluster that ``doctor`` was asked about."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from typing import Final

from kvorum.cli.ctl.local_member_defaults import OTHER_MEMBERS_KEY
from kvorum.cli.framework.argparser import Invocation
from kvorum.common.member_env_file import DIR_ENV_VAR
from kvorum.common.shell_commands import format_command
from kvorum.pb import insightpb as pb
from kvorum.sidecar.insight.rules.commands import START_MEMBER

_PROGRAM: Final = "kvorumctl"
_COMMAND_FOR_HERE: Final = re.compile(f"`{_PROGRAM} (?![^`]*` on )")
"""The start of a command in a text, unless the text goes on to name another machine."""
_CONNECTION_FLAGS: Final = (
    *("endpoints", "discovery-srv", "discovery-srv-name", "insecure-discovery"),
    *("cacert", "cert", "key", "insecure-transport", "insecure-skip-tls-verify", "user"),
)
"""Passwords and tokens are left out, because the output may be shared."""


def add_target_to_commands(
    diagnosis: pb.DiagnoseResponse, invocation: Invocation, environ: Mapping[str, str]
) -> None:
    """Repeat in each command how ``doctor`` was told where the cluster is."""
    is_local = OTHER_MEMBERS_KEY in invocation.explicit_flags
    directory = environ.get(DIR_ENV_VAR, "") if is_local else ""
    flags = () if is_local else _list_connection_flags(invocation, environ)
    here = _format_directory(directory) + format_command(_PROGRAM, *flags)
    for finding in (*diagnosis.findings, *diagnosis.next):
        start = here
        if finding.on:  # that machine has its own addresses and files
            start = _format_directory(directory and _find_directory(diagnosis, finding.on))
            start += _PROGRAM
        if finding.command.startswith(f"{_PROGRAM} "):
            finding.command = start + finding.command.removeprefix(_PROGRAM)
        # Without a command of its own, a finding's machine is that of the commands in its text.
        if finding.on and not finding.command:
            finding.figures = finding.figures.replace(f"`{_PROGRAM} ", f"`{start} ")
        else:
            finding.figures = f"`{here} ".join(_COMMAND_FOR_HERE.split(finding.figures))
        # Without the directory, this would create an empty cluster in the default one.
        up = f"`{_format_directory(directory)}{START_MEMBER}"
        finding.figures = finding.figures.replace(f"`{START_MEMBER}", up)


def _format_directory(directory: str) -> str:
    return f"{DIR_ENV_VAR}={format_command(os.path.abspath(directory))} " if directory else ""


def _find_directory(diagnosis: pb.DiagnoseResponse, name: str) -> str:
    members = (member for member in diagnosis.members if member.name == name and member.managed)
    return next((os.path.dirname(member.data_dir) for member in members), "")


def _list_connection_flags(invocation: Invocation, environ: Mapping[str, str]) -> Iterator[str]:
    for name in _CONNECTION_FLAGS:
        # A flag is refused if its variable is set, too.
        has_variable = f"ETCDCTL_{name.replace('-', '_').upper()}" in environ
        if has_variable or name not in invocation.explicit_flags:
            continue
        value = invocation[name]
        if name == "user":
            value = value.partition(":")[0]  # the command asks for the password
        elif isinstance(value, bool):
            value = str(value).lower()
        elif not isinstance(value, str):
            value = ",".join(value)
        yield f"--{name}={value}"
