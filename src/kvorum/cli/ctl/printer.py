"""Prints responses in the format that ``--write-out`` specifies."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvorum.cli.framework.argparser import Invocation
from kvorum.cli.framework.errors import EXIT_UNSUPPORTED, CommandError
from kvorum.common.stdio import escape_for_terminal, escape_lines_for_terminal

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum.pb import mvccpb

ALL_FORMATS: Final = frozenset({"fields", "json", "protobuf", "simple", "table"})
DEFAULT_FORMATS: Final = frozenset({"fields", "json", "protobuf", "simple"})
BASIC_FORMATS: Final = frozenset({"json", "protobuf", "simple"})
TEXT_FORMATS: Final = frozenset({"fields", "json", "simple", "table"})


def check_output_format(invocation: Invocation, supported: frozenset[str] = DEFAULT_FORMATS) -> str:
    """Return the output format. Raises `CommandError` if this command does not support it. Call
    this before changing anything in the cluster."""
    output_format: str = invocation["write-out"]
    if output_format not in ALL_FORMATS:
        raise CommandError("unsupported output format", EXIT_UNSUPPORTED)
    if output_format not in supported:
        raise CommandError(f"{output_format} not supported as output format", EXIT_UNSUPPORTED)
    return output_format


def print_response(
    invocation: Invocation, response: Message, simple: Callable[[], bytes | str]
) -> int:
    """Print a response. ``simple`` returns the output in the simple format. Return the exit code
    0."""
    output_format = invocation["write-out"]
    if output_format == "simple":
        write_stdout(simple())
    elif output_format == "json":
        print_json(to_go_json_dict(response))
    elif output_format == "protobuf":
        write_stdout(response.SerializeToString())
    else:
        from kvorum.cli.ctl.fields_format import format_as_fields

        write_stdout(format_as_fields(response, is_hex=invocation["hex"]))
    return 0


def write_stdout(data: bytes | str) -> None:
    """Print output exactly like etcdctl, but without control codes if it goes to a terminal. Line
    breaks stay, so names and keys must pass through `format_name` or `format_key` first."""
    if sys.stdout.isatty():
        text = data if isinstance(data, str) else data.decode("utf-8", "surrogateescape")
        sys.stdout.write(escape_lines_for_terminal(text))
    elif isinstance(data, str):
        sys.stdout.write(data)
    else:
        # Text that was written before is still in a separate buffer.
        sys.stdout.flush()
        sys.stdout.buffer.write(data)


def format_name(name: str) -> str:
    """Return the name of a member, user or role, or an address, as part of one line. Control codes
    are escaped in a pipe, too: they would forge lines for a script, or for whoever reads its
    output."""
    has_control_code = any(char < " " or "\x7f" <= char <= "\x9f" for char in name)
    return escape_for_terminal(name) if has_control_code or sys.stdout.isatty() else name


def format_key(key: bytes) -> bytes:
    """Return a key as part of one line in a terminal. Scripts get its exact bytes."""
    return escape_for_terminal(key).encode() if sys.stdout.isatty() else key


def print_stderr(text: str) -> None:
    """Print a line to standard error."""
    sys.stderr.write(f"{escape_lines_for_terminal(text)}\n")


def print_json(value: Any) -> None:
    from kvorum.cli.framework.go_format import to_go_json

    write_stdout(to_go_json(value) + "\n")


def to_go_json_dict(message: Message) -> dict[str, Any]:
    """Convert a message to the structure of Go's JSON: unset fields are omitted, and the parts of a
    transaction's response are below ``Response``."""
    result: dict[str, Any] = {}
    for field, value in message.ListFields():
        if hasattr(value, "ListFields"):
            value = to_go_json_dict(value)
        elif not isinstance(value, str | bytes | int | float):
            value = [
                to_go_json_dict(item) if hasattr(item, "ListFields") else item for item in value
            ]
        if field.containing_oneof is None:
            result[field.name] = value
        else:
            result["Response"] = {field.name: value}
    return result


def print_rows(
    invocation: Invocation, headers: Sequence[str], rows: Sequence[Sequence[str]]
) -> None:
    """Print rows as a table, or as lines with commas. A table is also the default in a terminal
    that is wide enough."""
    from kvorum.cli.framework.table import format_table

    output_format = invocation["write-out"]
    rows = [list(map(format_name, row)) for row in rows]
    lines = "".join(f"{', '.join(row)}\n" for row in rows)
    if output_format == "table" or (
        "write-out" not in invocation.explicit_flags and sys.stdout.isatty()
    ):
        rendered = format_table(headers, rows)
        if output_format == "table" or rendered.index("\n") <= os.get_terminal_size().columns:
            lines = rendered
    write_stdout(lines)


# --- simple -------------------------------------------------------------------------------------


def hex_escape(data: bytes) -> bytes:
    return b"".join(b"\\x%02x" % byte for byte in data)


def format_key_values(
    pairs: Iterable[mvccpb.KeyValue], *, is_hex: bool, with_keys: bool = True
) -> bytes:
    """Return one line for each key, and one for its value."""
    parts: list[bytes] = []
    for pair in pairs:
        texts = (
            [pair.key if is_hex else format_key(pair.key), pair.value]
            if with_keys
            else [pair.value]
        )
        parts += map(hex_escape, texts) if is_hex else texts
    return b"\n".join([*parts, b""])
