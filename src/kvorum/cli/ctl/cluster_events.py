"""``events``: show what has changed in the cluster."""

from __future__ import annotations

import time
from typing import Final

from kvorum.cli.ctl.connection import Connection, require_args
from kvorum.cli.ctl.insight_client import (
    EVENTS,
    UNKNOWN_METHOD,
    format_short_time,
    message_to_dict,
    query_member,
)
from kvorum.cli.ctl.printer import (
    check_output_format,
    print_json,
    print_stderr,
    write_stdout,
)
from kvorum.cli.framework.argparser import Invocation
from kvorum.cli.framework.errors import CommandError
from kvorum.client.errors import Error
from kvorum.common.stdio import escape_for_terminal
from kvorum.pb import insightpb as pb

OUTPUT_FORMATS: Final = frozenset({"json", "simple"})
_SEVERITY_LABELS: Final = {pb.WARNING: "WARNING ", pb.FAILING: "FAILING "}


def run_events(invocation: Invocation) -> int:
    """Print events, the newest last, so that they are next to the prompt."""
    require_args(invocation, 0, 0, "events command accepts no arguments")
    output_format = check_output_format(invocation, OUTPUT_FORMATS)
    since = round((time.time() - invocation["since"]) * 1000)
    response = _fetch_events(invocation, pb.EventsRequest(since=since))
    if output_format == "json":
        print_json(message_to_dict(response))
        return 0
    for event in reversed(response.events):
        write_stdout(
            f"{format_short_time(event.time):>12}  {_SEVERITY_LABELS.get(event.severity, '')}"
            f"{escape_for_terminal(event.text)}\n"
        )
    for unreachable in response.silent:
        print_stderr(f"no events from {unreachable.name}: {unreachable.reason}")
    return 0


def _fetch_events(invocation: Invocation, request: pb.EventsRequest) -> pb.EventsResponse:
    """Return the response of the first member that responds."""
    connection = Connection(invocation)
    first_error: Error | None = None
    for name in connection.endpoints:
        try:
            return query_member(
                invocation, connection, EVENTS, request, endpoint=connection.make_endpoint(name)
            )
        except Error as error:
            first_error = first_error or error
    assert first_error is not None, "there is always an endpoint"
    if first_error.code == UNKNOWN_METHOD:
        raise CommandError("etcd members do not record events: see their logs instead") from None
    raise first_error
