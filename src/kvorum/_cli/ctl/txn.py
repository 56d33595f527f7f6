"""``txn``, which runs a transaction from standard input. The input contains the conditions, the
requests to run if all of them are true, and the requests to run otherwise. Each part ends with an
empty line."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from typing import Any, Final

from kvorum._cli.ctl import kv_commands
from kvorum._cli.ctl.command_definitions import DELETE_COMMAND, GET_COMMAND, PUT_COMMAND
from kvorum._cli.ctl.connection import Connection, encode_arg, require_args
from kvorum._cli.ctl.printer import check_output_format, format_key_values, print_response
from kvorum._cli.ctl.tokenizer import QUOTED_PATTERN, split_words, unquote_go_string
from kvorum._cli.framework.argparser import Invocation, collect_flags, parse_flags
from kvorum._cli.framework.errors import EXIT_BAD_INPUT, CommandError, UsageError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import TXN

_COMPARE_PATTERN: Final = re.compile(
    rf"(\w+)\(({QUOTED_PATTERN})\)\s+(=|!=|<|>)\s+({QUOTED_PATTERN})", re.DOTALL
)
_COMPARE_RESULTS: Final = {"=": 0, ">": 1, "<": 2, "!=": 3}
_COMPARE_FIELDS: Final = {
    "ver": "version",
    "version": "version",
    "c": "create_revision",
    "create": "create_revision",
    "m": "mod_revision",
    "mod": "mod_revision",
    "val": "value",
    "value": "value",
    "lease": "lease",
}
_COMPARE_TARGETS: Final = {
    "version": 0,
    "create_revision": 1,
    "mod_revision": 2,
    "value": 3,
    "lease": 4,
}


def run_txn(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "txn command does not accept argument")
    check_output_format(invocation)
    request = pb.TxnRequest(
        compare=map(parse_compare, _read_txn_section(invocation, "compares:")),
        success=map(
            _parse_request_op, _read_txn_section(invocation, "success requests (get, put, del):")
        ),
        failure=map(
            _parse_request_op, _read_txn_section(invocation, "failure requests (get, put, del):")
        ),
    )
    response = Connection(invocation).request(TXN, request)
    return print_response(
        invocation, response, lambda: _format_txn_response(response, invocation["hex"])
    )


def _read_txn_section(invocation: Invocation, prompt: str) -> Iterator[str]:
    """Yield the lines up to the next empty one, each as soon as it arrives."""
    if invocation["interactive"]:
        sys.stdout.write(f"{prompt}\n")
        sys.stdout.flush()
    while True:
        line = os.fsdecode(sys.stdin.buffer.readline())
        if not line:
            raise CommandError(
                "EOF: each part of a transaction must end with an empty line", EXIT_BAD_INPUT
            )
        line = line.strip()
        if not line:
            return
        yield line


def parse_compare(line: str) -> pb.Compare:
    """Parse a condition of the form ``target("key") operator "value"``."""
    match = _COMPARE_PATTERN.fullmatch(line)
    if match is None:
        raise CommandError(
            f'malformed comparison: {line} (expected the form mod("key") > "0")', EXIT_BAD_INPUT
        )
    target, key, operator, value = match.groups()
    field = _COMPARE_FIELDS.get(target)
    if field is None:
        raise CommandError(
            f"malformed comparison: {line} (unknown target {target})", EXIT_BAD_INPUT
        )
    compare = pb.Compare(key=encode_arg(unquote_go_string(key)))
    compare.result = _COMPARE_RESULTS[operator]  # type: ignore[assignment]
    compare.target = _COMPARE_TARGETS[field]  # type: ignore[assignment]
    try:
        # This raises ValueError for numbers that are too large for the field.
        setattr(compare, field, _parse_compare_value(field, unquote_go_string(value)))
    except ValueError:
        raise CommandError(f"invalid txn compare request: {line}", EXIT_BAD_INPUT) from None
    return compare


def _parse_compare_value(field: str, text: str) -> Any:
    if field == "value":
        return encode_arg(text)
    if field == "lease":
        return kv_commands.parse_hex_int(text, "ParseInt", 63)
    if not re.fullmatch(r"[+-]?[0-9]{1,19}", text):
        raise ValueError(text)
    return int(text)


def _parse_request_op(line: str) -> pb.RequestOp:
    name, *rest = split_words(line)
    command = {"get": GET_COMMAND, "put": PUT_COMMAND, "del": DELETE_COMMAND}.get(name)
    if command is None or not rest:
        raise CommandError(
            f"invalid txn request: {line} (expected get, put or del, and a key)", EXIT_BAD_INPUT
        )
    try:
        invocation = Invocation([command], *parse_flags(collect_flags([command]), rest))
    except UsageError as error:
        raise CommandError(f"invalid txn request: {line} ({error})", EXIT_BAD_INPUT) from None
    if command is GET_COMMAND:
        return pb.RequestOp(request_range=kv_commands.build_range_request(invocation))
    if command is PUT_COMMAND:
        return pb.RequestOp(request_put=kv_commands.build_put_request(invocation))
    return pb.RequestOp(request_delete_range=kv_commands.build_delete_request(invocation))


def _format_txn_response(response: Any, is_hex: bool) -> bytes:
    parts = [b"SUCCESS\n" if response.succeeded else b"FAILURE\n"]
    for op in response.responses:
        name = op.WhichOneof("response")
        part = getattr(op, name)
        parts.append(b"\n")
        if name == "response_range":
            parts.append(format_key_values(part.kvs, is_hex=is_hex))
        elif name == "response_put":
            parts.append(kv_commands.format_put_response(part, is_hex))
        else:
            parts.append(kv_commands.format_delete_response(part, is_hex))
    return b"".join(parts)
