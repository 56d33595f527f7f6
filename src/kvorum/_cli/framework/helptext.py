"""Writes what ``--help`` prints, in the layout of etcd's tools."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby

from kvorum._cli.framework.argparser import (
    BOOL,
    DURATION,
    HELP_FLAG,
    STRING,
    STRINGS,
    Command,
    Flag,
)
from kvorum._common.gocompat import durations

_MIN_NAME_WIDTH = 11
"""The minimum width of the column with the names of commands."""


def format_help(path: list[Command]) -> str:
    """Return the description and the usage of the last command in ``path``."""
    return f"{path[-1].description}\n\n{format_usage(path)}"


def format_usage(path: list[Command]) -> str:
    """Return the usage of the last command in ``path``, with its subcommands and flags."""
    command = path[-1]
    name = " ".join(part.name for part in path)
    parts = [f"Usage:\n  {name} {_format_synopsis(command)}\n"]
    parts += _format_subcommands(command)
    own_flags = [HELP_FLAG, *command.flags, *command.shared_flags]
    parts.append(f"Flags:\n{format_flag_help(own_flags)}")
    # Omit the flags that all commands have, because they would fill the screen each time.
    inherited = [flag for part in path[1:-1] for flag in part.shared_flags]
    if inherited:
        parts.append(f"Flags of all {path[-2].name} commands:\n{format_flag_help(inherited)}")
    hints = []
    if command.commands:
        hints.append(f'Use "{name} [command] --help" for more information about a command.')
    if len(path) > 1 and path[0].shared_flags:
        hints.append(f'Use "{path[0].name} --help" for the flags that all commands have.')
    if hints:
        parts.append("\n".join(hints) + "\n")
    return "\n".join(parts)


def _format_synopsis(command: Command) -> str:
    if command.commands:
        return "[command]"
    return f"{command.args_usage} [flags]" if command.args_usage else "[flags]"


def _format_subcommands(command: Command) -> Iterable[str]:
    subcommands = command.commands
    width = max((len(child.name) for child in subcommands), default=0)
    width = max(width, _MIN_NAME_WIDTH)
    default_heading = (
        "Other commands" if any(child.section for child in subcommands) else "Available Commands"
    )
    for section, group in groupby(subcommands, key=lambda child: child.section):
        lines = [f"  {child.name:{width}} {child.description}\n" for child in group]
        yield f"{section or default_heading}:\n{''.join(lines)}"


def format_flag_help(flags: Iterable[Flag]) -> str:
    """Return one line for each flag, sorted by name."""
    rows = [(format_flag_label(flag), flag) for flag in sorted(flags, key=lambda flag: flag.name)]
    width = max(len(label) for label, _ in rows)
    return "".join(
        f"{label:{width}}   {flag.description}{format_flag_default(flag)}\n" for label, flag in rows
    )


def format_flag_label(flag: Flag) -> str:
    short = f"-{flag.short}, " if flag.short else "    "
    return f"  {short}--{flag.name} {flag.kind.type_name}".rstrip()


def format_flag_default(flag: Flag) -> str:
    value = flag.effective_default
    if value == flag.kind.zero_value:
        return " (required)" if flag.required else ""
    if flag.kind is STRING:
        return f' (default "{value}")'
    if flag.kind is DURATION:
        return f" (default {durations.format_duration(round(value * durations.SECOND))})"
    if flag.kind is STRINGS:
        return f" (default [{','.join(value)}])"
    return f" (default {str(value).lower() if flag.kind is BOOL else value})"
