"""The subcommands of ``member``: list, add, remove, update and promote."""

from __future__ import annotations

from typing import Any

from kvorum._cli.ctl.connection import Connection, require_args
from kvorum._cli.ctl.kv_commands import is_serializable, parse_hex_int
from kvorum._cli.ctl.printer import (
    ALL_FORMATS,
    BASIC_FORMATS,
    check_output_format,
    print_json,
    print_response,
    print_rows,
    to_go_json_dict,
)
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._common.shell_commands import format_command
from kvorum._wire.net.urls import parse_url
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import (
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_PROMOTE,
    MEMBER_REMOVE,
    MEMBER_UPDATE,
)

_TABLE_HEADERS = ["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"]
_ID_FIELDS = frozenset({"ID", "cluster_id", "member_id"})


def run_member_list(invocation: Invocation) -> int:
    output_format = check_output_format(invocation, ALL_FORMATS)
    serializable = is_serializable(invocation)
    request = pb.MemberListRequest(linearizable=not serializable)
    response = Connection(invocation).request(MEMBER_LIST, request, allow_no_leader=serializable)
    if output_format in ("simple", "table"):
        print_rows(invocation, _TABLE_HEADERS, list(map(_make_member_row, response.members)))
        return 0
    return _print_member_response(invocation, response, "")


def _make_member_row(member: pb.Member) -> list[str]:
    return [
        f"{member.ID:x}",
        "started" if member.name else "unstarted",
        member.name,
        ",".join(member.peerURLs),
        ",".join(member.clientURLs),
        str(member.isLearner).lower(),
    ]


def run_member_add(invocation: Invocation) -> int:
    [name] = require_args(invocation, 1, 1, "member name not provided")
    check_output_format(invocation, BASIC_FORMATS)
    urls = _parse_peer_urls(invocation)
    request = pb.MemberAddRequest(peerURLs=urls, isLearner=invocation["learner"])
    response = Connection(invocation).request(MEMBER_ADD, request)
    new_id = response.member.ID
    cluster = ",".join(
        f"{name if new_id == member.ID else member.name}={url}"
        for member in response.members
        for url in member.peerURLs
    )
    kind = "added as learner" if invocation["learner"] else "added"
    return _print_member_response(
        invocation,
        response,
        # As in etcdctl, IDs are padded to 16 characters.
        f"Member {new_id:16x} {kind} to cluster {response.header.cluster_id:16x}\n\n"
        f"ETCD_NAME={_quote_variable(name)}\n"
        f"ETCD_INITIAL_CLUSTER={_quote_variable(cluster)}\n"
        f"ETCD_INITIAL_ADVERTISE_PEER_URLS={_quote_variable(','.join(urls))}\n"
        'ETCD_INITIAL_CLUSTER_STATE="existing"\n',
    )


def _quote_variable(value: str) -> str:
    """Use double quotes like etcdctl, unless a shell would interpret something between them."""
    is_plain = value.isprintable() and set(value).isdisjoint('"$`\\!')
    return f'"{value}"' if is_plain else format_command(value)


def _parse_peer_urls(invocation: Invocation) -> list[str]:
    urls: list[str] = invocation["peer-urls"].split(",") if invocation["peer-urls"] else []
    if not urls:
        raise CommandError("member peer urls not provided", EXIT_BAD_ARGS)
    try:
        return [str(parse_url(url)) for url in urls]
    except ValueError as error:
        raise CommandError(str(error)) from None


def run_member_remove(invocation: Invocation) -> int:
    member = _parse_member_id(invocation)
    response = Connection(invocation).request(MEMBER_REMOVE, pb.MemberRemoveRequest(ID=member))
    return _print_member_change(invocation, response, member, "removed from")


def run_member_update(invocation: Invocation) -> int:
    member = _parse_member_id(invocation)
    request = pb.MemberUpdateRequest(ID=member, peerURLs=_parse_peer_urls(invocation))
    response = Connection(invocation).request(MEMBER_UPDATE, request)
    return _print_member_change(invocation, response, member, "updated in")


def run_member_promote(invocation: Invocation) -> int:
    member = _parse_member_id(invocation)
    response = Connection(invocation).request(MEMBER_PROMOTE, pb.MemberPromoteRequest(ID=member))
    return _print_member_change(invocation, response, member, "promoted in")


def _parse_member_id(invocation: Invocation) -> int:
    [arg] = require_args(invocation, 1, 1, "member ID is not provided")
    check_output_format(invocation, BASIC_FORMATS)
    try:
        return parse_hex_int(arg, "ParseUint", 64)
    except ValueError as error:
        raise CommandError(
            f"bad member ID arg ({error}), expecting ID in Hex", EXIT_BAD_ARGS
        ) from None


def _print_member_change(invocation: Invocation, response: Any, member: int, action: str) -> int:
    return _print_member_response(
        invocation,
        response,
        f"Member {member:16x} {action} cluster {response.header.cluster_id:16x}\n",
    )


def _print_member_response(invocation: Invocation, response: Any, simple: str) -> int:
    """Print a response about members. With --hex, IDs are hexadecimal in JSON, too."""
    if invocation["write-out"] == "json" and invocation["hex"]:
        print_json(_convert_ids_to_hex(to_go_json_dict(response)))
        return 0
    return print_response(invocation, response, lambda: simple)


def _convert_ids_to_hex(value: Any) -> Any:
    if isinstance(value, list):
        return [_convert_ids_to_hex(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        name: f"{part:x}" if name in _ID_FIELDS else _convert_ids_to_hex(part)
        for name, part in value.items()
    }
