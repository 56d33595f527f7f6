"""``export`` and ``import``, which use JSON or YAML files that people can read and edit.

`kvorum.cli.framework.key_export` writes these files.
"""

from __future__ import annotations

import json
import sys
from base64 import b64decode
from binascii import Error as Base64Error
from collections.abc import Iterator
from typing import Any

from kvorum.cli.ctl.async_helpers import ClusterConnections, run_with_connections
from kvorum.cli.ctl.connection import Connection, encode_arg, require_args
from kvorum.cli.ctl.pagination import iter_range_pages
from kvorum.cli.framework.argparser import Invocation
from kvorum.cli.framework.errors import EXIT_BAD_ARGS, EXIT_BAD_INPUT, CommandError
from kvorum.cli.framework.key_export import check_export_format, export_key_values
from kvorum.cli.framework.progress_bar import ProgressBar
from kvorum.client.operations.kv import BatchPutWriter
from kvorum.client.rpc_methods import IDEMPOTENT_TXN
from kvorum.common.types import KeyValuePair
from kvorum.pb import mvccpb


def run_export(invocation: Invocation) -> int:
    args = require_args(invocation, 0, 1, "export accepts at most one prefix")
    check_export_format(invocation["as"])
    prefix = encode_arg(args[0]) if args else b""

    def iter_key_values() -> Iterator[mvccpb.KeyValue]:
        # In a terminal, the keys themselves show the progress.
        bar = ProgressBar("keys", "") if not sys.stdout.isatty() else None
        for page in iter_range_pages(Connection(invocation), prefix):
            yield from page.kvs
            if bar:
                # `count` includes this page and all later keys.
                bar.advance(len(page.kvs), page.count - len(page.kvs))
        if bar:
            bar.close()

    return export_key_values(invocation, prefix, iter_key_values())


# --- import -------------------------------------------------------------------------------------


def run_import(invocation: Invocation) -> int:
    args = require_args(invocation, 0, 1, "import accepts at most one file")
    try:
        if args and args[0] != "-":
            with open(args[0], "rb") as file:
                text = file.read()
        else:
            text = sys.stdin.buffer.read()
    except OSError as error:
        raise CommandError(f"cannot read {args[0]}: {error.strerror}", EXIT_BAD_ARGS) from None
    prefix = encode_arg(invocation["prefix"])
    pairs = [(prefix + key, value) for key, value in parse_import_file(text)]
    bar = ProgressBar("keys", "")

    async def write_batches(connections: ClusterConnections) -> None:
        # `IDEMPOTENT_TXN` is retried after an outage, because writing the same values twice is
        # harmless.
        batches = BatchPutWriter(connections.view, pairs, None, method=IDEMPOTENT_TXN)
        while await connections.transport.run(batches.write_batch()):
            bar.advance(batches.written - bar.done, len(pairs) - batches.written)

    try:
        run_with_connections(invocation, write_batches)
    finally:
        bar.close()
    sys.stdout.write(f"{len(pairs)} keys written\n")
    return 0


def parse_import_file(text: bytes) -> list[KeyValuePair]:
    """Return the keys and values of a file. The whole file is checked before anything is
    written."""
    try:
        content = json.loads(text)
    except ValueError:
        content = _parse_yaml(text)
    if not isinstance(content, dict):
        raise CommandError(
            "the file must contain a JSON or YAML mapping of keys to values", EXIT_BAD_INPUT
        )
    return [
        (_parse_imported_key(key), _parse_imported_value(key, value))
        for key, value in content.items()
    ]


def _parse_yaml(text: bytes) -> Any:
    import yaml

    try:
        # The parser in C is much faster, but not every build of PyYAML has it.
        return yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    except (yaml.YAMLError, UnicodeDecodeError) as error:
        raise CommandError(
            f"the file is neither valid JSON nor valid YAML: {error}", EXIT_BAD_INPUT
        ) from None


def _parse_imported_key(key: object) -> bytes:
    if isinstance(key, bytes):
        return key
    if not isinstance(key, str) or not key:
        raise CommandError(
            f"invalid key {key!r}: expected a non-empty string in quotes", EXIT_BAD_INPUT
        )
    # In JSON, keys that are not UTF-8 have surrogate escapes: see `decode_lossless`.
    return key.encode("utf-8", "surrogateescape")


def _parse_imported_value(key: object, value: object) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode("utf-8", "surrogateescape")
    if isinstance(value, dict) and list(value) == ["base64"]:
        try:
            return b64decode(value["base64"], validate=True)
        except (Base64Error, TypeError):
            pass
    raise CommandError(
        f"invalid value of {key!r}: expected a string in quotes, but got {value!r}", EXIT_BAD_INPUT
    )
