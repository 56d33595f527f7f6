"""The commands ``get``, ``put``, ``del`` and ``compaction``."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

from kvorum._cli.ctl.connection import Connection, encode_arg, require_args
from kvorum._cli.ctl.printer import (
    check_output_format,
    format_key_values,
    iter_key_value_lines,
    print_response,
)
from kvorum._cli.framework.argparser import INT, Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, EXIT_UNSUPPORTED, CommandError
from kvorum._common.gocompat.text_format import quote
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import Error
from kvorum.client.rpc_methods import COMPACT, DELETE, PUT, RANGE

if TYPE_CHECKING:
    from kvorum.client.namespace import RequestRange

_ZERO_KEY: Final = b"\0"
"""As the start of a range, this is the first possible key. As the end, it means no end."""
_SORT_ORDERS: Final = {"": pb.RangeRequest.NONE, "ASCEND": 1, "DESCEND": 2}
_SORT_TARGETS: Final = {"": 0, "CREATE": 2, "KEY": 0, "MODIFY": 3, "VALUE": 4, "VERSION": 1}
_WARNING_SECONDS: Final = 2.0


def run_get(invocation: Invocation) -> int:
    request = build_range_request(invocation)
    output_format = check_output_format(invocation)
    if request.count_only and output_format != "fields":
        raise CommandError("--count-only is only for `--write-out=fields`", EXIT_BAD_ARGS)
    if invocation["print-value-only"] and output_format != "simple":
        raise CommandError("print-value-only is only for `--write-out=simple`", EXIT_BAD_ARGS)
    if invocation["stream"]:
        from kvorum._cli.ctl.async_helpers import fetch_streamed_range

        response = fetch_streamed_range(invocation, request)
    else:
        # A member can respond to a serializable read without a leader.
        response = Connection(invocation).request(
            RANGE, request, allow_no_leader=request.serializable
        )
    with_keys = not invocation["print-value-only"]
    return print_response(
        invocation,
        response,
        lambda: iter_key_value_lines(response.kvs, is_hex=invocation["hex"], with_keys=with_keys),
    )


def build_range_request(invocation: Invocation) -> pb.RangeRequest:
    """Return the request for the get command, which can also be part of a transaction."""
    if not invocation.args:
        raise CommandError(
            "get command needs one argument as key and an optional argument as range_end",
            EXIT_BAD_ARGS,
        )
    if invocation["keys-only"] and invocation["count-only"]:
        raise CommandError(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            EXIT_BAD_ARGS,
        )
    key, end = parse_key_range(invocation)
    return pb.RangeRequest(
        key=key,
        range_end=end,
        limit=invocation["limit"],
        # As in etcdctl, a negative revision is ignored.
        revision=max(invocation["rev"], 0),
        sort_order=_parse_choice(_SORT_ORDERS, invocation["order"], "bad sort order"),  # type: ignore[arg-type]
        sort_target=_parse_choice(_SORT_TARGETS, invocation["sort-by"], "bad sort target"),  # type: ignore[arg-type]
        serializable=is_serializable(invocation),
        keys_only=invocation["keys-only"],
        count_only=invocation["count-only"],
        min_mod_revision=invocation["min-mod-rev"],
        max_mod_revision=invocation["max-mod-rev"],
        min_create_revision=invocation["min-create-rev"],
        max_create_revision=invocation["max-create-rev"],
    )


def _parse_choice(choices: dict[str, int], name: str, text: str) -> int:
    try:
        return choices[name.upper()]
    except KeyError:
        raise CommandError(f"{text} {name}", EXIT_UNSUPPORTED) from None


def is_serializable(invocation: Invocation) -> bool:
    name = invocation["consistency"]
    if name not in ("l", "s"):
        raise CommandError(f'unknown consistency flag "{name}"', EXIT_UNSUPPORTED)
    return bool(name == "s")


def parse_key_range(invocation: Invocation) -> RequestRange:
    """Return the range for the arguments and the flags --prefix and --from-key."""
    key = encode_arg(invocation.args[0])
    if invocation["prefix"] and invocation["from-key"]:
        raise CommandError(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one", EXIT_BAD_ARGS
        )
    if not (invocation["prefix"] or invocation["from-key"]):
        return key, encode_arg(invocation.args[1]) if len(invocation.args) > 1 else b""
    if len(invocation.args) > 1:
        raise CommandError(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            EXIT_BAD_ARGS,
        )
    return key or _ZERO_KEY, get_prefix_range_end(key) if invocation["prefix"] else _ZERO_KEY


def run_put(invocation: Invocation) -> int:
    check_output_format(invocation)
    response = Connection(invocation).request(PUT, build_put_request(invocation, allow_stdin=True))
    return print_response(
        invocation, response, lambda: format_put_response(response, invocation["hex"])
    )


def build_put_request(invocation: Invocation, *, allow_stdin: bool = False) -> pb.PutRequest:
    """Return the request for the put command, which can also be part of a transaction."""
    return pb.PutRequest(
        key=encode_arg(invocation.args[0]) if invocation.args else b"",
        value=_read_put_value(invocation, allow_stdin),
        lease=parse_lease_id(invocation["lease"], "bad lease ID"),
        prev_kv=invocation["prev-kv"],
        ignore_value=invocation["ignore-value"],
        ignore_lease=invocation["ignore-lease"],
    )


def _read_put_value(invocation: Invocation, allow_stdin: bool) -> bytes:
    if invocation["ignore-value"]:
        if len(invocation.args) != 1:
            raise CommandError(
                "put command needs only 1 argument when 'ignore-value' is set", EXIT_BAD_ARGS
            )
        return b""
    if len(invocation.args) > 1:
        return encode_arg(invocation.args[1])
    value = sys.stdin.buffer.read() if invocation.args and allow_stdin else b""
    if not value:
        raise CommandError(
            "put command needs 1 argument and input from stdin or 2 arguments", EXIT_BAD_ARGS
        )
    return value


def parse_lease_id(text: str, error_prefix: str = "bad lease ID arg") -> int:
    """Parse the hexadecimal ID of a lease. Raises `CommandError`."""
    try:
        return parse_hex_int(text, "ParseInt", 63)
    except ValueError as error:
        raise CommandError(
            f"{error_prefix} ({error}), expecting ID in Hex", EXIT_BAD_ARGS
        ) from None


def parse_hex_int(text: str, function: str, bits: int) -> int:
    """Parse a hexadecimal number with at most ``bits`` bits. Raises ValueError with the error
    message of Go's ``function``."""
    digits = text[1:] if function == "ParseInt" and text[:1] in ("+", "-") else text
    if not digits or not all(char in "0123456789abcdefABCDEF" for char in digits):
        raise ValueError(f'strconv.{function}: parsing "{text}": invalid syntax')
    number = int(digits, 16)
    if number >> bits:
        raise ValueError(f'strconv.{function}: parsing "{text}": value out of range')
    return -number if text[0] == "-" else number


def format_put_response(response: Any, is_hex: bool) -> bytes:
    previous = [response.prev_kv] if response.HasField("prev_kv") else []
    return b"OK\n" + format_key_values(previous, is_hex=is_hex)


def run_delete(invocation: Invocation) -> int:
    check_output_format(invocation)
    request = build_delete_request(invocation)
    if len(invocation.args) > 1 and not invocation["range"]:
        _warn_before_range_delete(invocation)
    response = Connection(invocation).request(DELETE, request)
    return print_response(
        invocation, response, lambda: format_delete_response(response, invocation["hex"])
    )


def build_delete_request(invocation: Invocation) -> pb.DeleteRangeRequest:
    """Return the request for the del command, which can also be part of a transaction."""
    require_args(
        invocation,
        1,
        2,
        "del command needs one argument as key and an optional argument as range_end",
    )
    key, end = parse_key_range(invocation)
    return pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=invocation["prev-kv"])


def _warn_before_range_delete(invocation: Invocation) -> None:
    from time import sleep

    first, end = map(quote, invocation.args)
    sys.stderr.write(
        f"Warning: Keys between {first} and {end} will be deleted. Please interrupt the command"
        f" within next {_WARNING_SECONDS:g} seconds to cancel."
        " You can provide `--range` flag to avoid the delay.\n"
    )
    sys.stderr.flush()
    sleep(_WARNING_SECONDS)


def format_delete_response(response: Any, is_hex: bool) -> bytes:
    return b"%d\n" % response.deleted + format_key_values(response.prev_kvs, is_hex=is_hex)


def run_compaction(invocation: Invocation) -> int:
    [arg] = require_args(invocation, 1, 1, "compaction command needs 1 argument")
    try:
        revision = INT.parse(arg)
    except ValueError as error:
        raise CommandError(str(error)) from None
    request = pb.CompactionRequest(revision=revision, physical=invocation["physical"])
    if request.physical:
        _compact_physically(invocation, request)
    else:
        Connection(invocation).request(COMPACT, request)
    sys.stdout.write(f"compacted revision {revision}\n")
    return 0


def _compact_physically(invocation: Invocation, request: pb.CompactionRequest) -> None:
    # Imported here, so that `get` and `put` start faster.
    from kvorum._cli.ctl.error_messages import to_command_error
    from kvorum._cli.ctl.server_progress import get_timeout_hint, show_server_progress

    connection = Connection(invocation)
    urls = [endpoint.url for endpoint in connection.session.endpoints]
    try:
        with show_server_progress(invocation, "Compacting", "compact", urls):
            connection.request(COMPACT, request)
    except Error as error:
        raise to_command_error(error, invocation, hint=get_timeout_hint(error)) from None
