"""Prints named values in the format that ``--write-out`` specifies."""

from __future__ import annotations

import sys
from typing import NamedTuple

from kvorum._cli.framework.errors import EXIT_UNSUPPORTED, CommandError
from kvorum._cli.framework.go_format import to_go_json
from kvorum._cli.framework.table import format_table
from kvorum._common.stdio import escape_lines_for_terminal


class OutputField(NamedTuple):
    """A value with its name in each format. ``display_value`` is the value in a readable form, if
    that differs."""

    label: str
    json_name: str
    column: str
    value: int | str
    display_value: str = ""


def check_output_format(name: str) -> None:
    """Raise `CommandError` for an unknown format, before any work is done."""
    if name == "protobuf":
        raise CommandError("protobuf not supported as output format", EXIT_UNSUPPORTED)
    if name not in ("simple", "fields", "json", "table"):
        raise CommandError("unsupported output format", EXIT_UNSUPPORTED)


def print_fields(fields: list[OutputField], output_format: str) -> None:
    cells = [field.display_value or str(field.value) for field in fields]
    if output_format == "json":
        text = to_go_json({field.json_name: field.value for field in fields}) + "\n"
    elif output_format == "fields":
        text = "".join(f'"{field.label}" : {field.value}\n' for field in fields)
    elif output_format == "table":
        text = format_table([field.column for field in fields], [cells])
    else:
        text = ", ".join(cells) + "\n"
    sys.stdout.write(escape_lines_for_terminal(text))
