"""Nothing that etcdctl's help names is missing."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from kvorum.commands.tools.ctl.commands import TOOL
from kvorum.commands.tools.helptext import flag_lines
from kvorum.commands.tools.options import HELP, Command, Flag
from tests.harness.binaries import Binaries

_COMMAND = re.compile(r"^  ([a-z][\w-]*) +\S", re.MULTILINE)
_FLAG = re.compile(r"^ +(?:-(\w), )?--([\w-]+)(?: (\w+))?  .*?(?:\(default (.*)\))?$", re.MULTILINE)


def test_every_command_and_flag_is_there(new_reference: Binaries) -> None:
    etcdctl = new_reference.etcdctl
    missing = list(_missing(etcdctl, [TOOL]))
    global_flags = set(_FLAG.findall(_help(etcdctl, ["options"])))
    missing += [f"{flag}" for flag in global_flags - _flags(TOOL.shared)]
    assert not missing, "\n".join(missing)


def _missing(etcdctl: Path, path: list[Command]) -> Iterator[str]:
    words = [command.name for command in path[1:]]
    text = _help(etcdctl, [*words, "--help"])
    if words:
        ours = _flags([HELP, *path[-1].flags, *(flag for part in path[1:] for flag in part.shared)])
        for flag in set(_FLAG.findall(text)) - ours:
            yield f"{' '.join(words)}: {flag}"
    commands = {below.name: below for below in path[-1].commands}
    for name in _COMMAND.findall(text.partition("\nFlags:")[0].partition("Usage:")[2]):
        if name in commands:
            yield from _missing(etcdctl, [*path, commands[name]])
        elif name != "etcdctl":
            yield f"{' '.join(words)} {name}"


def _help(etcdctl: Path, args: list[str]) -> str:
    done = subprocess.run(
        [etcdctl, *args], capture_output=True, text=True, check=True, timeout=20, env={}
    )
    return done.stdout


def _flags(flags: Iterable[Flag]) -> set[tuple[str, ...]]:
    """Letter, name, type and default, as our own help tells them."""
    return set(_FLAG.findall(flag_lines(flags)))
