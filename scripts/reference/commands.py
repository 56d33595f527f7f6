"""The commands of the three programs, with their flags."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterable, Iterator
from typing import Final

from kvorum._cli.ctl.command_definitions import ROOT_COMMAND as KVORUMCTL
from kvorum._cli.framework.argparser import Command, Flag
from kvorum._cli.framework.helptext import format_flag_default, format_flag_label
from kvorum._cli.server.proxy_commands import build_root_command
from kvorum._cli.server.systemd_install import build_service_parser
from kvorum._cli.up.flags import build_parser as build_up_parser
from kvorum._cli.utl.main import ROOT_COMMAND as KVORUMUTL
from scripts.reference.common import format_list, to_markdown

BACKUP_FLAG_NAMES: Final = ("cluster-id", "identity", "secret-file", "signed-by", "unsigned")
"""Several commands have all of these flags, so the page explains them once."""
BACKUP_FLAGS_LINK: Final = "the [flags for reading backups](#flags-for-reading-backups)"


def render() -> Iterator[str]:
    yield from _render_parser(build_up_parser())
    yield from _render_parser(build_service_parser())
    for command in build_root_command().commands:
        yield from _render_command("kvorum", command)
    for tool in (KVORUMCTL, KVORUMUTL):
        yield f"## {tool.name}"
        yield "All commands accept these flags:"
        yield format_list(_describe_flags(tool.shared_flags))
        yield "Without a command, it accepts:"
        yield format_list(_describe_flags(tool.flags))
        for command in tool.commands:
            yield from _render_command(tool.name, command)
    yield "## Flags for reading backups"
    yield format_list(map(_describe_flag, _get_backup_flags()))


def _render_parser(parser: ArgumentParser) -> Iterator[str]:
    yield f"### `{parser.prog}`"
    yield to_markdown(parser.description or "")
    items = []
    for action in parser._actions:  # argparse has no public way to list them
        names = action.option_strings or action.choices or [action.dest.upper()]
        value = f" {action.metavar}" if action.metavar else ""
        if action.dest != "help":
            label = ", ".join(f"`{name}{value}`" for name in names)
            items.append(f"{label}: {to_markdown(action.help or '')}")
    yield format_list(items)


def _render_command(parent: str, command: Command) -> Iterator[str]:
    """Render a command with its flags, or a group with the list of its commands."""
    name = f"{parent} {command.name}"
    if len(command.commands) == 1 and not (command.run or command.shared_flags):
        yield from _render_command(name, command.commands[0])
        return
    yield f"### `{name}`"
    if command.run:
        arguments = f" Arguments: `{command.args_usage}`" if command.args_usage else ""
        yield f"{to_markdown(command.description)}.{arguments}"
    if items := [*_describe_flags(command.flags), *map(_describe_subcommand, command.commands)]:
        yield format_list(items)
    if command.shared_flags:
        yield "All of them accept:"
        yield format_list(_describe_flags(command.shared_flags))


def _describe_subcommand(command: Command) -> str:
    assert not command.commands, f"the page cannot show the commands below {command.name}"
    usage = f"{command.name} {command.args_usage}".strip()
    flags = format_list(_describe_flags(command.flags))
    return f"**`{usage}`**: {to_markdown(command.description)}.\n{flags}".strip()


def _get_backup_flags() -> list[Flag]:
    (restore,) = (command for command in KVORUMUTL.commands if command.name == "restore")
    flags = {flag.name: flag for flag in restore.flags}
    return [flags[name] for name in BACKUP_FLAG_NAMES]


def _describe_flags(flags: Iterable[Flag]) -> list[str]:
    ordered, backup_flags = sorted(flags, key=lambda flag: flag.name), _get_backup_flags()
    if all(flag in ordered for flag in backup_flags):
        others = (flag for flag in ordered if flag not in backup_flags)
        return [*map(_describe_flag, others), BACKUP_FLAGS_LINK]
    return list(map(_describe_flag, ordered))


def _describe_flag(flag: Flag) -> str:
    text = to_markdown(flag.description + format_flag_default(flag))
    return f"`{format_flag_label(flag).strip()}`: {text}"
