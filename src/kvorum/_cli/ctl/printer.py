"""Prints responses in the format that ``--write-out`` specifies."""

from __future__ import annotations

import os
import sys
from binascii import b2a_base64, hexlify
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_UNSUPPORTED, CommandError
from kvorum._common.stdio import escape_for_terminal, escape_lines_for_terminal

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum._wire.pb import mvccpb

ALL_FORMATS: Final = frozenset({"fields", "json", "protobuf", "simple", "table"})
DEFAULT_FORMATS: Final = frozenset({"fields", "json", "protobuf", "simple"})
BASIC_FORMATS: Final = frozenset({"json", "protobuf", "simple"})
TEXT_FORMATS: Final = frozenset({"fields", "json", "simple", "table"})

_WRITE_BYTES: Final = 64 * 1024
"""Long output is written in parts of about this size. Filling new memory with all of it would take
longer than formatting it."""
_KEY_VALUE_LISTS: Final = frozenset({"kvs", "prev_kvs"})
"""The fields of responses that can contain all keys of a store."""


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
    invocation: Invocation, response: Message, simple: Callable[[], bytes | str | Iterator[bytes]]
) -> int:
    """Print a response. ``simple`` returns the output in the simple format, whole or in parts.
    Return the exit code 0."""
    output_format = invocation["write-out"]
    if output_format == "simple":
        write_stdout(simple())
    elif output_format == "json":
        write_stdout(_iter_json_parts(response))
    elif output_format == "protobuf":
        write_stdout(response.SerializeToString())
    else:
        from kvorum._cli.ctl.fields_format import format_as_fields

        write_stdout(format_as_fields(response, is_hex=invocation["hex"]))
    return 0


def write_stdout(data: bytes | str | Iterator[bytes]) -> None:
    """Print output exactly like etcdctl, but without control codes if it goes to a terminal. Line
    breaks stay, so names and keys must pass through `format_name` or `format_key` first.

    If the output is in parts, each must end with a complete character."""
    if not isinstance(data, bytes | str):
        for batch in _join_small_parts(data):
            write_stdout(batch)
    elif sys.stdout.isatty():
        text = data if isinstance(data, str) else data.decode("utf-8", "surrogateescape")
        sys.stdout.write(escape_lines_for_terminal(text))
    elif isinstance(data, str):
        sys.stdout.write(data)
    else:
        # Text that was written before is still in a separate buffer.
        sys.stdout.flush()
        sys.stdout.buffer.write(data)


def _join_small_parts(parts: Iterator[bytes]) -> Iterator[bytes]:
    batch: list[bytes] = []
    size = 0
    for part in parts:
        batch.append(part)
        size += len(part)
        if size >= _WRITE_BYTES:
            yield b"".join(batch)
            batch, size = [], 0
    yield b"".join(batch)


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
    from kvorum._cli.framework.go_format import to_go_json

    write_stdout(to_go_json(value) + "\n")


def to_go_json_dict(message: Message) -> dict[str, Any]:
    """Convert a message to the structure of Go's JSON: unset fields are omitted, and the parts of a
    transaction's response are below ``Response``."""
    result: dict[str, Any] = {}
    for field, value in message.ListFields():
        result |= _convert_field(field, value)
    return result


def _convert_field(field: Any, value: Any) -> dict[str, Any]:
    if hasattr(value, "ListFields"):
        value = to_go_json_dict(value)
    elif not isinstance(value, str | bytes | int | float):
        value = [to_go_json_dict(item) if hasattr(item, "ListFields") else item for item in value]
    entry = {field.name: value}
    return entry if field.containing_oneof is None else {"Response": entry}


def _iter_json_parts(response: Message) -> Iterator[bytes]:
    """Yield the line that `print_json` would print for `to_go_json_dict`. For lists of keys, this
    is several times faster."""
    from kvorum._cli.framework.go_format import to_go_json

    yield b"{"
    for index, (field, value) in enumerate(response.ListFields()):
        if index:
            yield b","
        if field.name in _KEY_VALUE_LISTS:
            yield f'"{field.name}":['.encode()
            for position, pair in enumerate(value):
                yield _format_pair_as_json(pair, b"," if position else b"")
            yield b"]"
        else:
            yield to_go_json(_convert_field(field, value))[1:-1].encode()
    yield b"}\n"


def _format_pair_as_json(pair: mvccpb.KeyValue, separator: bytes) -> bytes:
    key, create, mod, version = pair.key, pair.create_revision, pair.mod_revision, pair.version
    if not (key and create and mod and version):  # every stored key has these
        from kvorum._cli.framework.go_format import to_go_json

        return separator + to_go_json(to_go_json_dict(pair)).encode()
    value, lease = pair.value, pair.lease
    return b'%b{"key":"%b","create_revision":%d,"mod_revision":%d,"version":%d%b%b}' % (
        separator,
        b2a_base64(key, newline=False),
        create,
        mod,
        version,
        b',"value":"%b"' % b2a_base64(value, newline=False) if value else b"",
        b',"lease":%d' % lease if lease else b"",
    )


def print_rows(
    invocation: Invocation, headers: Sequence[str], rows: Sequence[Sequence[str]]
) -> None:
    """Print rows as a table, or as lines with commas. A table is also the default in a terminal
    that is wide enough."""
    from kvorum._cli.framework.table import format_table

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
    """Return ``\\x`` and two digits for each byte."""
    digits = hexlify(data)
    escaped = bytearray(b"\\x00") * len(data)
    escaped[2::4] = digits[0::2]
    escaped[3::4] = digits[1::2]
    return bytes(escaped)


def format_key_values(pairs: Iterable[mvccpb.KeyValue], *, is_hex: bool) -> bytes:
    """Return one line for each key, and one for its value."""
    return b"".join(iter_key_value_lines(pairs, is_hex=is_hex))


def iter_key_value_lines(
    pairs: Iterable[mvccpb.KeyValue], *, is_hex: bool, with_keys: bool = True
) -> Iterator[bytes]:
    """Like `format_key_values`, but yield the lines of each pair."""
    is_terminal = sys.stdout.isatty()
    for pair in pairs:
        key, value = pair.key, pair.value
        if is_hex:
            key, value = hex_escape(key), hex_escape(value)
        elif is_terminal:
            key = format_key(key)
        yield b"%b\n%b\n" % (key, value) if with_keys else value + b"\n"
