"""The subcommands of ``lease``: grant, revoke, timetolive, list and keep-alive."""

from __future__ import annotations

import sys
from time import sleep
from typing import Any

from kvorum._cli.ctl.connection import Connection, require_args
from kvorum._cli.ctl.error_messages import to_command_error
from kvorum._cli.ctl.kv_commands import parse_lease_id
from kvorum._cli.ctl.printer import (
    DEFAULT_FORMATS,
    check_output_format,
    format_key,
    print_json,
    print_response,
    to_go_json_dict,
    write_stdout,
)
from kvorum._cli.framework.argparser import INT, Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, EXIT_BAD_CONNECTION, CommandError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import Error, LeaseLost, OutcomeUnknown, Unavailable
from kvorum.client.rpc_methods import KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, LEASES, TIME_TO_LIVE

_RETRY_SECONDS = 0.5


def run_lease_grant(invocation: Invocation) -> int:
    [arg] = require_args(invocation, 1, 1, "lease grant command needs TTL argument")
    check_output_format(invocation)
    try:
        ttl = INT.parse(arg)
    except ValueError as error:
        raise CommandError(f"bad TTL ({error})", EXIT_BAD_ARGS) from None
    try:
        response = Connection(invocation).request(LEASE_GRANT, pb.LeaseGrantRequest(TTL=ttl))
    except Error as error:
        raise to_command_error(error, invocation, "failed to grant lease ({})") from None
    if invocation["write-out"] == "simple":
        write_stdout(f"lease {response.ID:016x} granted with TTL({response.TTL}s)\n")
        return 0
    json_fields = {"ID": response.ID, "TTL": response.TTL}
    return _print_lease_response(
        invocation, response, {**json_fields, "Error": response.error}, json_fields
    )


def run_lease_revoke(invocation: Invocation) -> int:
    [arg] = require_args(invocation, 1, 1, "lease revoke command needs 1 argument")
    check_output_format(invocation, DEFAULT_FORMATS - {"protobuf"})
    lease = parse_lease_id(arg)
    try:
        response = Connection(invocation).request(LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease))
    except Error as error:
        raise to_command_error(error, invocation, "failed to revoke lease ({})") from None
    return print_response(invocation, response, lambda: f"lease {lease:016x} revoked\n")


def run_lease_timetolive(invocation: Invocation) -> int:
    [arg] = require_args(invocation, 1, 1, "lease timetolive command needs lease ID as argument")
    check_output_format(invocation)
    request = pb.LeaseTimeToLiveRequest(ID=parse_lease_id(arg), keys=invocation["keys"])
    response = Connection(invocation).request(TIME_TO_LIVE, request)
    if invocation["write-out"] == "simple":
        write_stdout(_format_lease_ttl(response, with_keys=invocation["keys"]))
        return 0
    json_fields = {"id": response.ID, "ttl": response.TTL, "granted-ttl": response.grantedTTL}
    rows: list[tuple[str, object]] = [
        ("ID", response.ID),
        ("TTL", response.TTL),
        ("GrantedTTL", response.grantedTTL),
    ]
    rows += [("Key", key) for key in response.keys]
    # Go writes an empty list as null.
    return _print_lease_response(
        invocation, response, {**json_fields, "keys": list(response.keys) or None}, rows
    )


def _format_lease_ttl(response: pb.LeaseTimeToLiveResponse, *, with_keys: bool) -> bytes:
    # This is the servers' response for an unknown lease.
    if response.grantedTTL == 0 and response.TTL == -1:
        return b"lease %016x already expired\n" % response.ID
    line = b"lease %016x granted with TTL(%ds), remaining(%ds)" % (
        response.ID,
        response.grantedTTL,
        response.TTL,
    )
    if with_keys:
        line += b", attached keys([%s])" % b" ".join(map(format_key, response.keys))
    return line + b"\n"


def run_lease_list(invocation: Invocation) -> int:
    check_output_format(invocation)
    response = Connection(invocation).request(LEASES, pb.LeaseLeasesRequest())
    lease_ids = [lease.ID for lease in response.leases]
    if invocation["write-out"] == "simple":
        write_stdout(
            f"found {len(lease_ids)} leases\n" + "".join(f"{lease:016x}\n" for lease in lease_ids)
        )
        return 0
    json_fields = {"leases": [{"id": lease} for lease in lease_ids]}
    return _print_lease_response(
        invocation, response, json_fields, [("ID", lease) for lease in lease_ids]
    )


def run_lease_keep_alive(invocation: Invocation) -> int:
    [arg] = require_args(invocation, 1, 1, "lease keep-alive command needs lease ID as argument")
    check_output_format(invocation)
    lease = parse_lease_id(arg)
    connection = Connection(invocation)
    try:
        while True:
            delay = _renew_lease(invocation, connection, lease)
            if invocation["once"]:
                return 0
            sleep(delay)
    except LeaseLost as error:
        if invocation["once"]:
            raise to_command_error(error, invocation, code=EXIT_BAD_CONNECTION) from None
    sys.stdout.write(f"lease {lease:016x} expired or revoked.\n")
    return 0


def _renew_lease(invocation: Invocation, connection: Connection, lease: int) -> float:
    """Renew a lease and print the result. Return how many seconds to wait until the next
    renewal."""
    try:
        response = connection.request(KEEP_ALIVE, pb.LeaseKeepAliveRequest(ID=lease))
    except (Unavailable, OutcomeUnknown):
        if invocation["once"]:
            raise
        # The next response will show whether the lease has expired in the meantime.
        return _RETRY_SECONDS
    # If the lease no longer exists, etcd responds with 0 seconds instead of an error.
    if response.TTL <= 0:
        raise LeaseLost("etcdserver: requested lease not found")
    if invocation["write-out"] == "simple":
        write_stdout(f"lease {response.ID:016x} keepalived with TTL({response.TTL})\n")
    else:
        json_fields = {"ID": response.ID, "TTL": response.TTL}
        _print_lease_response(invocation, response, json_fields, json_fields)
    sys.stdout.flush()
    # Wait for a third of the time to live, so that two renewals can fail before the lease expires.
    return response.TTL / 3


def _print_lease_response(
    invocation: Invocation, response: Any, json_fields: dict[str, Any], rows: Any
) -> int:
    """Print a response about a lease. As in etcdctl, the header's fields are on the top level in
    JSON, and protobuf contains only the header."""
    output_format = invocation["write-out"]
    if output_format == "json":
        print_json({**to_go_json_dict(response.header), **json_fields})
    elif output_format == "protobuf":
        write_stdout(response.header.SerializeToString())
    else:
        from kvorum._cli.ctl.fields_format import format_field_lines, get_header_fields

        rows = rows.items() if isinstance(rows, dict) else rows
        write_stdout(
            format_field_lines([*get_header_fields(response.header, invocation["hex"]), *rows])
        )
    return 0
