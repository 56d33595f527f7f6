"""Tests that kvorumctl supports every command and flag listed in etcdctl's help."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from harness.polling import HANG_SECONDS
from harness.server_binaries import EtcdBinaries
from kvorum._cli.ctl.command_definitions import ROOT_COMMAND
from kvorum._cli.framework.argparser import HELP_FLAG, Command, Flag
from kvorum._cli.framework.helptext import format_flag_help

_COMMAND_PATTERN = re.compile(r"^  ([a-z][\w-]*) +\S", re.MULTILINE)
_FLAG_PATTERN = re.compile(
    r"^ +(?:-(\w), )?--([\w-]+)(?: (\w+))?  .*?(?:\(default (.*)\))?$", re.MULTILINE
)


def test_every_etcdctl_command_and_flag_exists(etcd37: EtcdBinaries) -> None:
    etcdctl = etcd37.etcdctl
    missing = list(_find_missing_commands_and_flags(etcdctl, [ROOT_COMMAND]))
    global_flags = set(_FLAG_PATTERN.findall(_read_etcdctl_help(etcdctl, ["options"])))
    missing += [f"{flag}" for flag in global_flags - _describe_flags(ROOT_COMMAND.shared_flags)]
    assert not missing, "\n".join(missing)


def _find_missing_commands_and_flags(etcdctl: Path, path: list[Command]) -> Iterator[str]:
    words = [command.name for command in path[1:]]
    text = _read_etcdctl_help(etcdctl, [*words, "--help"])
    if words:
        supported = _describe_flags(
            [HELP_FLAG, *path[-1].flags, *(flag for part in path[1:] for flag in part.shared_flags)]
        )
        for flag in set(_FLAG_PATTERN.findall(text)) - supported:
            yield f"{' '.join(words)}: {flag}"
    commands = {child.name: child for child in path[-1].commands}
    for name in _COMMAND_PATTERN.findall(text.partition("\nFlags:")[0].partition("Usage:")[2]):
        if name in commands:
            yield from _find_missing_commands_and_flags(etcdctl, [*path, commands[name]])
        elif name != "etcdctl":
            yield f"{' '.join(words)} {name}"


def _read_etcdctl_help(etcdctl: Path, args: list[str]) -> str:
    result = subprocess.run(
        [etcdctl, *args], capture_output=True, text=True, check=True, timeout=HANG_SECONDS, env={}
    )
    return result.stdout


def _describe_flags(flags: Iterable[Flag]) -> set[tuple[str, ...]]:
    """Return each flag's short name, name, type and default, as shown in kvorumctl's help."""
    return set(_FLAG_PATTERN.findall(format_flag_help(flags)))
