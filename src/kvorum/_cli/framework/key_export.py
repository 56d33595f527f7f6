"""Writes keys and values as a JSON or YAML file that people can read and edit.

The file maps keys to values. Values that are not UTF-8 are written as ``{"base64": "..."}`` in
JSON, and as ``!!binary`` in YAML.
"""

from __future__ import annotations

import json
import sys
from base64 import b64encode
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.go_format import decode_lossless
from kvorum._common.types import KeyValuePair

if TYPE_CHECKING:
    from kvorum._wire.pb import mvccpb


def check_export_format(name: str) -> None:
    if name not in ("json", "yaml"):
        raise CommandError(f'--as must be json or yaml, not "{name}"', EXIT_BAD_ARGS)


def export_key_values(
    invocation: Invocation, prefix: bytes, pairs: Iterable[mvccpb.KeyValue]
) -> int:
    """Write keys and values to standard output, in the format that the flags specify. Return the
    exit code 0."""
    skipped, start = 0, len(prefix) if invocation["relative"] else 0

    def iter_exported_items() -> Iterator[KeyValuePair]:
        nonlocal skipped
        for pair in pairs:
            # If a lock was imported without its lease, it would be held forever.
            if pair.lease and not invocation["leased"]:
                skipped += 1
            else:
                yield pair.key[start:], pair.value

    (_write_json if invocation["as"] == "json" else _write_yaml)(iter_exported_items())
    if skipped:
        sys.stdout.flush()
        sys.stderr.write(
            f"Skipped {skipped} keys that are attached to a lease, such as locks. To include them,"
            " add --leased\n"
        )
    return 0


def _is_readable(data: bytes) -> bool:
    """Whether text can be written without escaping the characters outside ASCII. A terminal would
    act on some invisible ones, and YAML reads others as line breaks."""
    return decode_lossless(data).replace("\n", "").replace("\t", "").isprintable()


def _write_json(pairs: Iterable[KeyValuePair]) -> None:
    """Write one line for each key."""
    separator = "{\n"
    for key, value in pairs:
        # Keys are written in ASCII. Otherwise, a key that is not UTF-8 would make the whole file
        # unreadable.
        text = (
            json.dumps(decode_lossless(key)),
            json.dumps(_to_json_value(value), ensure_ascii=not _is_readable(value)),
        )
        sys.stdout.write(f"{separator}  {text[0]}: {text[1]}")
        separator = ",\n"
    sys.stdout.write("{}\n" if separator == "{\n" else "\n}\n")


def _to_json_value(value: bytes) -> object:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(value).decode()}


def _write_yaml(pairs: Iterable[KeyValuePair]) -> None:
    import yaml

    is_empty = True
    for key, value in pairs:
        is_empty = False
        # Each pair is written as a separate mapping. In the file, they form one mapping, which does
        # not have to fit into memory. The width prevents line breaks after 80 characters.
        text = yaml.safe_dump(
            {_to_yaml_value(key): _to_yaml_value(value)},
            allow_unicode=_is_readable(key) and _is_readable(value),
            width=sys.maxsize,
        )
        sys.stdout.write(text)
    if is_empty:
        sys.stdout.write("{}\n")


def _to_yaml_value(data: bytes) -> object:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data
