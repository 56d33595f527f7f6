"""The subcommands of ``autopilot``.

The autopilot is paused while a certain role exists. Unlike a key, a role can be changed only by
root, and also while the NOSPACE alarm is active.
"""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.message import Message

from kvorum._cli.ctl.connection import Connection, require_args
from kvorum._cli.ctl.insight_client import (
    EVENTS,
    MEMBERS,
    format_short_time,
    message_to_dict,
    query_any_member,
)
from kvorum._cli.ctl.printer import check_output_format, print_json, write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._common import errors
from kvorum._common.reserved_names import AUTOPILOT_PAUSED_ROLE
from kvorum._common.stdio import escape_for_terminal
from kvorum._operations.sidecar.insight.rules import autopilot as rules
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.report_sanitizer import sanitize_member_report
from kvorum._wire.pb import etcdserverpb, insightpb
from kvorum.client.errors import Error
from kvorum.client.rpc_methods import ROLE_ADD, ROLE_DELETE, RpcMethod

MAX_EVENTS: Final = 10
_UNSUPPORTED_TEXT: Final = "etcd members have no autopilot"
_OFF_TEXT: Final = "The autopilot is off. To turn it on, start every member with --autopilot."


def run_autopilot_status(invocation: Invocation) -> int:
    """Print what the autopilot is doing, and its latest events."""
    require_args(invocation, 0, 0, "autopilot status command accepts no arguments")
    output_format = check_output_format(invocation, frozenset({"json", "simple"}))
    reports = query_any_member(invocation, MEMBERS, insightpb.MembersRequest(), _UNSUPPORTED_TEXT)
    log = query_any_member(invocation, EVENTS, insightpb.EventsRequest(), _UNSUPPORTED_TEXT)
    cluster = ClusterState(list(map(sanitize_member_report, reports.members)), now=0)
    events = [event for event in log.events if event.kind == insightpb.Event.AUTOPILOT][:MAX_EVENTS]
    status = rules.describe_status(cluster) or _OFF_TEXT
    if output_format == "json":
        print_json(
            {
                "enabled": rules.is_enabled(cluster),
                "paused": rules.find_safety_obstacle(cluster) == rules.PAUSED,
                "status": status,
                "events": list(map(message_to_dict, events)),
            }
        )
        return 0
    write_stdout(f"{escape_for_terminal(status)}\n")
    for event in reversed(events):
        write_stdout(f"{format_short_time(event.time):>12}  {escape_for_terminal(event.text)}\n")
    return 0


def run_autopilot_pause(invocation: Invocation) -> int:
    request = etcdserverpb.AuthRoleAddRequest(name=AUTOPILOT_PAUSED_ROLE)
    _change_role(invocation, ROLE_ADD, request, errors.RoleAlreadyExist)
    write_stdout("The autopilot is paused. An action that has already started will finish.\n")
    return 0


def run_autopilot_resume(invocation: Invocation) -> int:
    request = etcdserverpb.AuthRoleDeleteRequest(role=AUTOPILOT_PAUSED_ROLE)
    _change_role(invocation, ROLE_DELETE, request, errors.RoleNotFound)
    write_stdout("The autopilot is no longer paused.\n")
    return 0


def _change_role(
    invocation: Invocation,
    method: RpcMethod[Any],
    request: Message,
    already_done: type[errors.EtcdError],
) -> None:
    name = invocation.command.name
    require_args(invocation, 0, 0, f"autopilot {name} command accepts no arguments")
    check_output_format(invocation, frozenset({"simple"}))
    try:
        Connection(invocation).request(method, request)
    except Error as error:
        if error.message != already_done.message:
            raise
