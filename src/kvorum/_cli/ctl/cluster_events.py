"""``events``: show what has changed in the cluster."""

from __future__ import annotations

import time
from typing import Final

from kvorum._cli.ctl.connection import require_args
from kvorum._cli.ctl.insight_client import (
    EVENTS,
    format_short_time,
    message_to_dict,
    query_any_member,
)
from kvorum._cli.ctl.printer import (
    check_output_format,
    print_json,
    print_stderr,
    write_stdout,
)
from kvorum._cli.framework.argparser import Invocation
from kvorum._common.stdio import escape_for_terminal
from kvorum._wire.pb import insightpb as pb

OUTPUT_FORMATS: Final = frozenset({"json", "simple"})
_ALL_EVENTS: Final = 2**31 - 1
"""Without a limit, members send only half of the events that they keep."""
_SEVERITY_LABELS: Final = {pb.WARNING: "WARNING ", pb.FAILING: "FAILING "}


def run_events(invocation: Invocation) -> int:
    """Print events, the newest last, so that they are next to the prompt."""
    require_args(invocation, 0, 0, "events command accepts no arguments")
    output_format = check_output_format(invocation, OUTPUT_FORMATS)
    since = round((time.time() - invocation["since"]) * 1000)
    unsupported = "etcd members do not record events: see their logs instead"
    request = pb.EventsRequest(since=since, limit=_ALL_EVENTS)
    response = query_any_member(invocation, EVENTS, request, unsupported)
    if output_format == "json":
        print_json(message_to_dict(response))
        return 0
    for event in reversed(response.events):
        write_stdout(
            f"{format_short_time(event.time):>12}  {_SEVERITY_LABELS.get(event.severity, '')}"
            f"{escape_for_terminal(event.text)}\n"
        )
    _print_gaps(response, since)
    return 0


def _print_gaps(response: pb.EventsResponse, since: int) -> None:
    for unreachable in response.silent:
        print_stderr(f"no events from {unreachable.name}: {unreachable.reason}")
    if response.more:
        print_stderr(f"only the newest {len(response.events):,} events are shown")
    elif response.start > since:
        start = format_short_time(response.start)
        print_stderr(f"events before {start} are unknown: members keep them only in memory")
    for gap in response.gaps:
        if gap.before > since:
            name, start = escape_for_terminal(gap.name), format_short_time(gap.before)
            print_stderr(f"events of {name} before {start} may be missing, such as backups")
    if response.restricted:
        print_stderr("only root sees the events about keys, users and backups")
