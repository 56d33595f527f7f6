"""Commands that contact each member separately: ``endpoint`` and ``defrag``."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from time import monotonic, monotonic_ns, sleep
from typing import Any, Final, Generic, NamedTuple, TypeVar

from kvorum._cli.ctl.connection import Connection
from kvorum._cli.ctl.error_messages import format_error, get_error_hint, to_command_error
from kvorum._cli.ctl.printer import (
    TEXT_FORMATS,
    check_output_format,
    format_name,
    print_json,
    print_rows,
    print_stderr,
    to_go_json_dict,
    write_stdout,
)
from kvorum._cli.ctl.server_progress import get_timeout_hint, show_server_progress
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_ERROR, CommandError
from kvorum._common.gocompat import durations
from kvorum._common.gocompat.text_format import format_byte_size, quote
from kvorum._member.alarm import get_alarm_name
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import AccessDenied, Error
from kvorum.client.plan import Endpoint
from kvorum.client.rpc_methods import ALARM, DEFRAGMENT, HASH_KV, MEMBER_LIST, RANGE, STATUS

T = TypeVar("T")

_HEALTH_POLL_SECONDS: Final = 0.2
"""The interval between health checks while waiting for members, in seconds."""


class EndpointReply(NamedTuple, Generic[T]):
    """The response of an endpoint, or the error if there is none."""

    endpoint: str
    response: T | None
    error: Error | None
    duration_ns: int

    @property
    def duration_text(self) -> str:
        return durations.format_duration(self.duration_ns)


def query_selected_endpoints(
    invocation: Invocation, query: Callable[[Connection, Endpoint], T]
) -> list[EndpointReply[T]]:
    """Send a request to all endpoints concurrently, so that a slow one does not delay the others.
    With --cluster, use the endpoints of all members."""
    connection = Connection(invocation)
    return query_endpoints(connection, _select_endpoints(invocation, connection), query)


def _select_endpoints(invocation: Invocation, connection: Connection) -> list[str]:
    if invocation["cluster"]:
        return _fetch_cluster_endpoints(invocation, connection)
    return connection.endpoints


def query_endpoints(
    connection: Connection, names: Sequence[str], query: Callable[[Connection, Endpoint], T]
) -> list[EndpointReply[T]]:
    """Send a request to all of these servers concurrently."""
    # Most calls have only one endpoint, and do not have to wait for the import of threads.
    if len(names) == 1:
        return [_query_endpoint(connection, names[0], query)]
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(len(names)) as pool:
        return list(pool.map(lambda name: _query_endpoint(connection, name, query), names))


def _query_endpoint(
    connection: Connection, name: str, query: Callable[[Connection, Endpoint], T]
) -> EndpointReply[T]:
    endpoint = connection.make_endpoint(name)
    started_ns = monotonic_ns()
    response = error = None
    try:
        response = query(connection, endpoint)
    except Error as caught:
        error = caught
    return EndpointReply(name, response, error, monotonic_ns() - started_ns)


def _fetch_cluster_endpoints(invocation: Invocation, connection: Connection) -> list[str]:
    urls = [url for member in _fetch_members(invocation, connection) for url in member.clientURLs]
    return list(dict.fromkeys(urls)) or connection.endpoints


def _fetch_members(invocation: Invocation, connection: Connection) -> Sequence[pb.Member]:
    try:
        return connection.request(MEMBER_LIST, pb.MemberListRequest(linearizable=True)).members
    except Error as error:
        raise to_command_error(
            error, invocation, "failed to fetch endpoints from etcd cluster member list: {}"
        ) from None


# --- status -------------------------------------------------------------------------------------


def run_endpoint_status(invocation: Invocation) -> int:
    check_output_format(invocation, TEXT_FORMATS)
    replies = query_selected_endpoints(
        invocation,
        lambda connection, endpoint: connection.request(
            STATUS, pb.StatusRequest(), endpoint=endpoint
        ),
    )
    _print_endpoint_errors(invocation, replies, "get the status of endpoint {}")
    responses = [(reply.endpoint, reply.response) for reply in replies if reply.response]
    _print_endpoint_results(
        invocation,
        [{"Endpoint": name, "Status": to_go_json_dict(response)} for name, response in responses],
        [_format_status_fields(name, response, invocation["hex"]) for name, response in responses],
        (
            # The headings are required even if no member has responded.
            list(_make_status_row("", pb.StatusResponse())),
            [list(_make_status_row(name, response).values()) for name, response in responses],
        ),
    )
    return EXIT_ERROR if any(reply.error for reply in replies) else 0


def _make_status_row(name: str, status: pb.StatusResponse) -> dict[str, str]:
    """Return the cells of a row by their headings."""
    size, used = status.dbSize, status.dbSizeInUse
    info = status.downgradeInfo
    return {
        "Endpoint": name,
        "ID": f"{status.header.member_id:x}",
        "Version": status.version,
        "Storage version": status.storageVersion,
        "DB size": format_byte_size(size),
        "In use": format_byte_size(used),
        "Percentage not in use": f"{-(-100 * (size - used) // size) if size else 0}%",
        "Quota": format_byte_size(status.dbSizeQuota),
        "Is leader": str(status.leader == status.header.member_id).lower(),
        "Is learner": str(status.isLearner).lower(),
        "Raft term": str(status.raftTerm),
        "Raft index": str(status.raftIndex),
        "Raft applied index": str(status.raftAppliedIndex),
        "Errors": ", ".join(status.errors),
        "Downgrade target version": info.targetVersion,
        "Downgrade enabled": str(info.enabled).lower(),
    }


def _format_status_fields(name: str, status: pb.StatusResponse, is_hex: bool) -> str:
    from kvorum._cli.ctl.fields_format import format_field_lines, get_header_fields

    return format_field_lines(
        [
            *get_header_fields(status.header, is_hex),
            ("Version", quote(status.version)),
            ("StorageVersion", quote(status.storageVersion)),
            ("DBSize", status.dbSize),
            ("DBSizeInUse", status.dbSizeInUse),
            ("DBSizeQuota", status.dbSizeQuota),
            ("Leader", status.leader),
            ("IsLearner", str(status.isLearner).lower()),
            ("RaftIndex", status.raftIndex),
            ("RaftAppliedIndex", status.raftAppliedIndex),
            ("Errors", f"[{' '.join(map(quote, status.errors))}]"),
            ("Endpoint", quote(name)),
            ("DowngradeTargetVersion", quote(status.downgradeInfo.targetVersion)),
            ("DowngradeEnabled", str(status.downgradeInfo.enabled).lower()),
        ]
    )


# --- health -------------------------------------------------------------------------------------


def run_endpoint_health(invocation: Invocation) -> int:
    output_format = check_output_format(invocation, TEXT_FORMATS)
    replies = (
        _wait_until_all_healthy(invocation)
        if invocation["wait"]
        else query_selected_endpoints(invocation, _probe_health)
    )
    results = [
        (
            reply.endpoint,
            not (reply.error or reply.response),
            reply.duration_text,
            _describe_health_problem(reply),
        )
        for reply in replies
    ]
    if output_format == "simple":
        for endpoint, healthy, took, problem in results:
            name = format_name(endpoint)
            if healthy:
                write_stdout(f"{name} is healthy: successfully committed proposal: took = {took}\n")
            else:
                prefix = "failed to commit proposal: "
                print_stderr(f"{name} is unhealthy: {prefix}{problem}")
    else:
        _print_endpoint_results(invocation, *_format_health_results(results))
    if all(healthy for _, healthy, _, _ in results):
        return 0
    hints = [get_error_hint(reply.error, invocation) for reply in replies if reply.error]
    raise CommandError(f"unhealthy cluster{hints[0] if hints else ''}")


def _wait_until_all_healthy(invocation: Invocation) -> list[EndpointReply[str]]:
    """Repeat the check until all members are healthy, or the time of --wait is over."""
    deadline = monotonic() + invocation["wait"]
    while True:
        is_last = monotonic() >= deadline
        try:
            if invocation["cluster"]:
                _require_members_started(invocation)
            replies = query_selected_endpoints(invocation, _probe_health)
        except CommandError:  # with --cluster, a server must list the members
            if is_last:
                raise
        else:
            if is_last or not any(reply.error or reply.response for reply in replies):
                return replies
        sleep(_HEALTH_POLL_SECONDS)


def _require_members_started(invocation: Invocation) -> None:
    """Raise `CommandError` if a member was added but has not started, because it has no address
    yet."""
    for member in _fetch_members(invocation, Connection(invocation)):
        if not member.clientURLs:
            raise CommandError(f"member {member.ID:x}, {member.peerURLs[0]}, has not started")


def _probe_health(connection: Connection, endpoint: Endpoint) -> str:
    """Read a key, which requires a majority. Return the active alarms as text; empty if there are
    none."""
    try:
        connection.request(RANGE, pb.RangeRequest(key=b"health"), endpoint=endpoint)
    # Without permission, the key is not returned, but the read has still gone through consensus.
    except AccessDenied as error:
        if error.message != "etcdserver: permission denied":
            raise
    # As in etcdctl, members are unhealthy if the cluster has an alarm, because it may refuse
    # writes.
    alarms = connection.request(
        ALARM, pb.AlarmRequest(action=pb.AlarmRequest.GET), endpoint=endpoint
    ).alarms
    if not alarms:
        return ""
    return "Active Alarm(s): " + ", ".join(get_alarm_name(alarm.alarm) for alarm in alarms)


def _describe_health_problem(reply: EndpointReply[str]) -> str:
    return format_error(reply.error) if reply.error else reply.response or ""


def _format_health_results(results: list[tuple[str, bool, str, str]]) -> Any:
    json_items, blocks, rows = [], [], []
    for endpoint, healthy, took, problem in results:
        item = {"endpoint": endpoint, "health": healthy, "took": took}
        json_items.append({**item, "error": problem} if problem else item)
        blocks.append(
            f'"Endpoint" : {quote(endpoint)}\n"Health" : {str(healthy).lower()}\n'
            f'"Took" : {took}\n"Error" : {problem}\n'
        )
        rows.append([endpoint, str(healthy).lower(), took, problem])
    return json_items, blocks, (["Endpoint", "Health", "Took", "Error"], rows)


# --- hashkv, defrag -----------------------------------------------------------------------------


def run_endpoint_hashkv(invocation: Invocation) -> int:
    check_output_format(invocation, TEXT_FORMATS)
    request = pb.HashKVRequest(revision=invocation["rev"])
    connection = Connection(invocation)
    names = _select_endpoints(invocation, connection)
    urls = [connection.make_endpoint(name).url for name in names]
    with show_server_progress(invocation, "Hashing", "hash", urls):
        replies = query_endpoints(
            connection,
            names,
            lambda conn, endpoint: conn.request(HASH_KV, request, endpoint=endpoint),
        )
    _print_endpoint_errors(invocation, replies, "get the hash of endpoint {}")
    responses = [(reply.endpoint, reply.response) for reply in replies if reply.response]
    rows = [[name, str(response.hash), str(response.hash_revision)] for name, response in responses]
    _print_endpoint_results(
        invocation,
        [{"Endpoint": name, "HashKV": to_go_json_dict(response)} for name, response in responses],
        [_format_hash_fields(name, response, invocation["hex"]) for name, response in responses],
        (["Endpoint", "Hash", "Hash revision"], rows),
    )
    for reply in replies:
        if reply.error:
            raise to_command_error(reply.error, invocation, hint=get_timeout_hint(reply.error))
    return 0


def _format_hash_fields(name: str, response: pb.HashKVResponse, is_hex: bool) -> str:
    from kvorum._cli.ctl.fields_format import format_field_lines, get_header_fields

    rows = [
        ("Endpoint", quote(name)),
        ("Hash", response.hash),
        ("HashRevision", response.hash_revision),
    ]
    return format_field_lines([*get_header_fields(response.header, is_hex), *rows])


def run_defrag(invocation: Invocation) -> int:
    """Defragment one member after the other, because etcd members cannot serve clients
    meanwhile."""
    connection = Connection(invocation)
    exit_code = 0
    for name in _select_endpoints(invocation, connection):
        url = connection.make_endpoint(name).url
        with show_server_progress(
            invocation, f"Defragmenting {format_name(name)}", "defragment", [url]
        ):
            reply = _query_endpoint(
                connection,
                name,
                lambda conn, endpoint: conn.request(
                    DEFRAGMENT, pb.DefragmentRequest(), endpoint=endpoint
                ),
            )
        member = f"etcd member[{format_name(name)}]. took {reply.duration_text}"
        if reply.error:
            exit_code = EXIT_ERROR
            print_stderr(f"Failed to defragment {member}. ({format_error(reply.error)})")
            if hint := get_timeout_hint(reply.error):
                print_stderr(hint)
        else:
            write_stdout(f"Finished defragmenting {member}\n")
            sys.stdout.flush()
    return exit_code


def _print_endpoint_errors(
    invocation: Invocation, replies: Iterable[EndpointReply[Any]], action: str
) -> None:
    for reply in replies:
        if reply.error:
            name = format_name(reply.endpoint)
            print_stderr(f"Failed to {action.format(name)} ({format_error(reply.error)})")


def _print_endpoint_results(
    invocation: Invocation,
    json_items: list[Any],
    blocks: list[str],
    rows: tuple[list[str], list[list[str]]],
) -> None:
    """Print the responses in one of these formats: JSON, blocks of fields, or rows."""
    output_format = invocation["write-out"]
    if output_format == "json":
        # Go writes an empty list as null.
        print_json(json_items or None)
    elif output_format == "fields":
        write_stdout("".join(f"{block}\n" for block in blocks))
    else:
        print_rows(invocation, *rows)
