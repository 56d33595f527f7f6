"""Commands for the cluster as a whole: ``alarm``, ``downgrade`` and ``move-leader``."""

from __future__ import annotations

from kvorum._cli.ctl.connection import Connection, require_args
from kvorum._cli.ctl.kv_commands import parse_hex_int
from kvorum._cli.ctl.printer import BASIC_FORMATS, check_output_format, print_response
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._member.alarm import get_alarm_name
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import ALARM, DOWNGRADE, MOVE_LEADER, STATUS


def run_alarm_list(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "alarm list command accepts no arguments")
    check_output_format(invocation)
    response = _fetch_alarms(Connection(invocation))
    return print_response(invocation, response, lambda: _format_alarms(response))


def _fetch_alarms(connection: Connection) -> pb.AlarmResponse:
    request = pb.AlarmRequest(action=pb.AlarmRequest.GET)
    return connection.request(ALARM, request, allow_no_leader=True)


def _format_alarms(response: pb.AlarmResponse) -> str:
    return "".join(
        f"memberID:{alarm.memberID} alarm:{get_alarm_name(alarm.alarm)}\n"
        for alarm in response.alarms
    )


def run_alarm_disarm(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "alarm disarm command accepts no arguments")
    check_output_format(invocation)
    connection = Connection(invocation)
    cleared = pb.AlarmResponse()
    for alarm in _fetch_alarms(connection).alarms:
        request = pb.AlarmRequest(
            action=pb.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm
        )
        cleared.alarms.extend(connection.request(ALARM, request).alarms)
    return print_response(invocation, cleared, lambda: _format_alarms(cleared))


def run_downgrade(invocation: Invocation) -> int:
    """Run any subcommand of ``downgrade``. Its name is also the name of the request's action."""
    name, version = invocation.command.name, ""
    if name != "cancel":
        if not invocation.args:
            raise CommandError("TARGET_VERSION not provided", EXIT_BAD_ARGS)
        [version] = require_args(invocation, 1, 1, "too many arguments")
    check_output_format(invocation, BASIC_FORMATS)
    action = pb.DowngradeRequest.DowngradeAction.Value(name.upper())
    request = pb.DowngradeRequest(action=action, version=version)
    response = Connection(invocation).request(DOWNGRADE, request)
    return print_response(
        invocation,
        response,
        lambda: f"Downgrade {name} success, cluster version {response.version}\n",
    )


def run_move_leader(invocation: Invocation) -> int:
    """Transfer leadership. Only the leader can do this, so find it among the endpoints."""
    [arg] = require_args(invocation, 1, 1, "move-leader command needs 1 argument")
    check_output_format(invocation, BASIC_FORMATS)
    try:
        member = parse_hex_int(arg, "ParseUint", 64)
    except ValueError as error:
        raise CommandError(str(error), EXIT_BAD_ARGS) from None
    connection = Connection(invocation)
    for name in connection.endpoints:
        endpoint = connection.make_endpoint(name)
        status = connection.request(STATUS, pb.StatusRequest(), endpoint=endpoint)
        if status.leader == status.header.member_id:
            break
    else:
        names = " ".join(connection.endpoints)
        raise CommandError(f"no leader endpoint given at [{names}]", EXIT_BAD_ARGS)
    response = connection.request(
        MOVE_LEADER, pb.MoveLeaderRequest(targetID=member), endpoint=endpoint
    )
    return print_response(
        invocation,
        response,
        lambda: f"Leadership transferred from {status.leader:x} to {member:x}\n",
    )
