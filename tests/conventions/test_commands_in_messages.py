"""Checks that the commands that messages, docstrings and the dashboard recommend exist."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvorum
from kvorum._cli.ctl.command_definitions import ROOT_COMMAND as KVORUMCTL
from kvorum._cli.framework.argparser import Command
from kvorum._cli.server.proxy_commands import build_root_command
from kvorum._cli.utl.main import ROOT_COMMAND as KVORUMUTL

SERVER_COMMANDS = (
    *build_root_command().commands,
    Command("help", ""),
    Command("up", ""),
    Command("service", "", commands=[Command("install", ""), Command("show", "")]),
)
PROGRAMS = {
    "kvorum": Command("kvorum", "", commands=SERVER_COMMANDS),
    "kvorumctl": KVORUMCTL,
    "kvorumutl": KVORUMUTL,
}
MENTION = re.compile(
    r"(?<![\w./-])(?<!from )kvorum(?:ctl|utl)?(?: (?:--[\w-]+=[^\s`]+|[a-z][a-z-]*))+"
)
NOT_COMMANDS = {
    "kvorum backup",
    "kvorum for",
    "kvorum would",
    "kvorumctl to",
    "kvorumctl with",
    "kvorumutl to",
}
"""Phrases in which a program's name is followed by ordinary words."""


def iter_texts(path: Path) -> Iterator[str]:
    """Yield a module's strings, with X for each placeholder, or the whole text of another file."""
    if path.suffix != ".py":
        yield path.read_text()
        return
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.JoinedStr):
            yield "".join(
                str(part.value) if isinstance(part, ast.Constant) else "X" for part in node.values
            )
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def iter_unknown_commands(text: str) -> Iterator[str]:
    for mention in MENTION.findall(text.replace("`{tool} ", "`kvorumctl ")):
        words = [word for word in mention.split() if not word.startswith("-")]
        command = PROGRAMS[words[0]]
        for count, word in enumerate(words[1:], 2):
            subcommands = {subcommand.name: subcommand for subcommand in command.commands}
            if word not in subcommands:
                if subcommands:
                    yield " ".join(words[:count])
                break
            command = subcommands[word]


def test_unknown_subcommand_is_found_after_flags() -> None:
    text = "Run `kvorumctl get key`, then `kvorumctl --endpoints=a:1 backup status`."
    assert list(iter_unknown_commands(text)) == ["kvorumctl backup status"]


@pytest.mark.slow
def test_every_mentioned_command_exists() -> None:
    unknown = {
        command: str(path)
        for path in Path(kvorum.__file__).parent.rglob("*")
        if path.suffix in (".py", ".js", ".html")
        for text in iter_texts(path)
        for command in iter_unknown_commands(text)
    }
    assert {command: unknown[command] for command in unknown.keys() - NOT_COMMANDS} == {}
