"""The subcommands of ``role``."""

from __future__ import annotations

from typing import Any, Final

from kvorum._cli.ctl.connection import (
    Connection,
    encode_arg,
    require_args,
    send_and_print,
)
from kvorum._cli.ctl.printer import check_output_format, format_key, format_name, print_response
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.go_format import decode_lossless
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import (
    ROLE_ADD,
    ROLE_DELETE,
    ROLE_GET,
    ROLE_GRANT,
    ROLE_LIST,
    ROLE_REVOKE,
)

_ZERO_KEY: Final = b"\0"
_PERMISSION_TYPES: Final = {"READ": 0, "WRITE": 1, "READWRITE": 2}


def run_role_add(invocation: Invocation) -> int:
    [role] = require_args(invocation, 1, 1, "role add command requires role name as its argument")
    return send_and_print(
        invocation,
        ROLE_ADD,
        pb.AuthRoleAddRequest(name=role),
        f"Role {format_name(role)} created\n",
    )


def run_role_delete(invocation: Invocation) -> int:
    [role] = require_args(
        invocation, 1, 1, "role delete command requires role name as its argument"
    )
    return send_and_print(
        invocation,
        ROLE_DELETE,
        pb.AuthRoleDeleteRequest(role=role),
        f"Role {format_name(role)} deleted\n",
    )


def run_role_get(invocation: Invocation) -> int:
    [role] = require_args(invocation, 1, 1, "role get command requires role name as its argument")
    check_output_format(invocation)
    response = Connection(invocation).request(ROLE_GET, pb.AuthRoleGetRequest(role=role))
    return print_response(invocation, response, lambda: format_role(role, response))


def run_role_list(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "role list command requires no arguments")
    check_output_format(invocation)
    response = Connection(invocation).request(ROLE_LIST, pb.AuthRoleListRequest())
    return print_response(
        invocation, response, lambda: "".join(f"{format_name(role)}\n" for role in response.roles)
    )


def run_role_grant_permission(invocation: Invocation) -> int:
    text = (
        "role grant command requires role name, permission type, and key [endkey] as its argument"
    )
    role, kind, *keys = require_args(invocation, 3, 4, text)
    if kind.upper() not in _PERMISSION_TYPES:
        raise CommandError(f"invalid permission type: {kind}", EXIT_BAD_ARGS)
    key, end = _parse_permission_range(invocation, keys)
    # Keys cannot be empty, so the first possible key is a zero byte.
    permission = authpb.Permission(key=key or _ZERO_KEY, range_end=end)
    permission.permType = _PERMISSION_TYPES[kind.upper()]  # type: ignore[assignment]
    request = pb.AuthRoleGrantPermissionRequest(name=role, perm=permission)
    return send_and_print(invocation, ROLE_GRANT, request, f"Role {format_name(role)} updated\n")


def run_role_revoke_permission(invocation: Invocation) -> int:
    text = "role revoke-permission command requires role name and key [endkey] as its argument"
    role, *keys = require_args(invocation, 2, 3, text)
    check_output_format(invocation)
    key, end = _parse_permission_range(invocation, keys)
    request = pb.AuthRoleRevokePermissionRequest(role=role, key=key or _ZERO_KEY, range_end=end)
    response = Connection(invocation).request(ROLE_REVOKE, request)
    target = f"range {_format_key_range(key, end)}" if end else f"key {_format_key(key)}"
    text = f"Permission of {target} is revoked from role {format_name(role)}\n"
    return print_response(invocation, response, lambda: text)


def _parse_permission_range(invocation: Invocation, keys: list[str]) -> tuple[bytes, bytes]:
    prefix, from_key = invocation["prefix"], invocation["from-key"]
    if prefix and from_key:
        raise CommandError("--from-key and --prefix flags are mutually exclusive", EXIT_BAD_ARGS)
    if len(keys) > 1 and (prefix or from_key):
        flag = "--prefix" if prefix else "--from-key"
        raise CommandError(f"unexpected endkey argument with {flag} flag", EXIT_BAD_ARGS)
    key = encode_arg(keys[0])
    if prefix:
        return key, get_prefix_range_end(key)
    return key, _ZERO_KEY if from_key else encode_arg(keys[1]) if len(keys) > 1 else b""


def _format_key(key: bytes) -> str:
    return decode_lossless(format_key(key))


def _format_key_range(key: bytes, end: bytes) -> str:
    if end == _ZERO_KEY:
        return f"[{_format_key(key)}, <open ended>"
    return f"[{_format_key(key)}, {_format_key(end)})"


def format_role(role: str, response: Any) -> str:
    """Return the keys that a role can read, followed by those that it can write."""
    lines = [f"Role {format_name(role)}\n"]
    for title, permission_type in (("Read", 0), ("Write", 1)):
        lines.append(f"KV {title}:\n")
        lines += [
            f"\t{_format_permission(permission.key, permission.range_end)}\n"
            for permission in response.perm
            if permission.permType in (permission_type, 2)
        ]
    return "".join(lines)


def _format_permission(key: bytes, end: bytes) -> str:
    if not end:
        return _format_key(key)
    text = _format_key_range(key, end)
    return (
        f"{text} (prefix {_format_key(key)})"
        if end == get_prefix_range_end(key) != _ZERO_KEY
        else text
    )
