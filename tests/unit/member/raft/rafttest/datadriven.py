"""Parses and replays data-driven trace files, which list commands and their expected output.

    # a comment
    command 1 key=value list=(1,2)
    input, if any
    ----
    output, up to an empty line

Output that contains empty lines is preceded and followed by two ``----`` lines.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

SEPARATOR = "----"

_ARGUMENT_PATTERN = re.compile(r"\s*([^\s=]+)(?:=(\([^)]*\)|\S*))?")


@dataclass
class CommandArgument:
    """An argument of a trace command. A bare ``key`` has no values, ``key=v`` has one, and
    ``key=(a,b)`` has two."""

    key: str
    values: list[str] = field(default_factory=list)


@dataclass
class TraceCase:
    """A command and its expected output."""

    line: int
    command: str
    arguments: list[CommandArgument]
    input: str
    expected: str

    def get_positional_ints(self) -> list[int]:
        """Return the positional arguments as integers."""
        return [int(argument.key) for argument in self.arguments if not argument.values]

    def get_options(self) -> dict[str, list[str]]:
        """Return the ``key=value`` arguments."""
        return {argument.key: argument.values for argument in self.arguments if argument.values}


def _parse_directive(text: str) -> tuple[str, list[CommandArgument]]:
    command, *matches = _ARGUMENT_PATTERN.findall(text)
    arguments = []
    for key, raw in matches:
        inner = raw[1:-1] if raw.startswith("(") else raw
        values = [value.strip() for value in inner.split(",")] if raw else []
        arguments.append(CommandArgument(key, values))
    return command[0], arguments


def parse_trace(text: str) -> list[TraceCase]:
    """Return all cases in a trace file, in order."""
    lines = text.split("\n")
    cases = []
    pos = 0
    while pos < len(lines):
        line = lines[pos].strip()
        pos += 1
        if not line or line.startswith("#"):
            continue
        start = pos
        while line.endswith("\\"):
            line = line[:-1].rstrip() + " " + lines[pos].strip()
            pos += 1
        command, arguments = _parse_directive(line)
        input_lines: list[str] = []
        while pos < len(lines) and lines[pos] != SEPARATOR:
            input_lines.append(lines[pos])
            pos += 1
        expected, pos = _read_expected_output(lines, pos + 1)
        cases.append(TraceCase(start, command, arguments, "\n".join(input_lines).strip(), expected))
    return cases


def _read_expected_output(lines: list[str], pos: int) -> tuple[str, int]:
    doubled = pos < len(lines) and lines[pos] == SEPARATOR
    if doubled:
        end = pos + 1
        while lines[end : end + 2] != [SEPARATOR, SEPARATOR]:
            end += 1
        return "".join(line + "\n" for line in lines[pos + 1 : end]), end + 2
    end = pos
    while end < len(lines) and lines[end].strip():
        end += 1
    return "".join(line + "\n" for line in lines[pos:end]), end


def replay_trace(path: Path, handler: Callable[[TraceCase], str]) -> None:
    """Run every case in the file, and check that its output matches exactly."""
    for case in parse_trace(path.read_text()):
        output = handler(case)
        if output and not output.endswith("\n"):
            output += "\n"
        assert output == case.expected, f"{path.name}:{case.line}: {case.command}"
