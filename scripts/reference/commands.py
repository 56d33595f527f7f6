"""The commands of the three programs, with their flags."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterable, Iterator

from kvorum.cli.ctl.command_definitions import ROOT_COMMAND as KVORUMCTL
from kvorum.cli.framework.argparser import Command, Flag
from kvorum.cli.framework.helptext import format_flag_default, format_flag_label
from kvorum.cli.server.proxy_commands import build_root_command
from kvorum.cli.server.systemd_install import build_service_parser
from kvorum.cli.up.flags import build_parser as build_up_parser
from kvorum.cli.utl.main import ROOT_COMMAND as KVORUMUTL
from scripts.reference.common import format_table, to_markdown


def render() -> Iterator[str]:
    yield from _render_parser(build_up_parser())
    yield from _render_parser(build_service_parser())
    yield from _render_subcommands("kvorum", build_root_command())
    for tool in (KVORUMCTL, KVORUMUTL):
        yield f"## {tool.name}"
        yield from _render_subcommands(tool.name, tool)


def _render_parser(parser: ArgumentParser) -> Iterator[str]:
    yield f"### `{parser.prog}`"
    yield to_markdown(parser.description or "")
    rows = []
    for action in parser._actions:  # argparse has no public way to list them
        names = action.option_strings or action.choices or [action.dest.upper()]
        value = f" {action.metavar}" if action.metavar else ""
        if action.dest != "help":
            label = ", ".join(f"`{name}{value}`" for name in names)
            rows.append((label, to_markdown(action.help or "")))
    yield format_table(("argument", "description"), rows)


def _render_subcommands(name: str, group: Command) -> Iterator[str]:
    if group.shared_flags:
        yield f"### Flags of all `{name}` commands"
        yield _format_flags(group.shared_flags)
    for command in group.commands:
        full_name = f"{name} {command.name}"
        if command.run:
            yield from _render_command(full_name, command)
        yield from _render_subcommands(full_name, command)


def _render_command(name: str, command: Command) -> Iterator[str]:
    yield f"### `{name}`"
    yield to_markdown(command.description) + "."
    if command.args_usage:
        yield f"**Usage:** `{name} {command.args_usage}`"
    if command.flags:
        yield _format_flags(command.flags)


def _format_flags(flags: Iterable[Flag]) -> str:
    rows = (
        (
            f"`{format_flag_label(flag).strip()}`",
            to_markdown(flag.description + format_flag_default(flag)),
        )
        for flag in sorted(flags, key=lambda flag: flag.name)
    )
    return format_table(("flag", "description"), rows)
