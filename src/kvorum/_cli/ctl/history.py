"""``history``, which shows who changed keys."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import groupby
from typing import Final, NamedTuple

from kvorum._cli.ctl.async_helpers import ClusterConnections, run_with_connections
from kvorum._cli.ctl.connection import Connection, encode_arg, require_args
from kvorum._cli.ctl.insight_client import UNKNOWN_METHOD, WRITERS
from kvorum._cli.ctl.printer import print_stderr, write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import CommandError
from kvorum._common.errors import ResponseExceedsMemoryBudget
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._common.reserved_names import describe_author
from kvorum._common.stdio import escape_for_terminal
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import insightpb
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import Compacted, InvalidRequest, Restored
from kvorum.client.rpc_methods import RANGE

MAX_KEYS_PER_LINE: Final = 3
"""Maximum number of keys that a line of history names."""
FALLBACK_REVISION_COUNT: Final = 10_000
"""Number of revisions to show if it is unknown when they were written."""
_MAX_REVISIONS_PER_QUERY: Final = 200
"""Maximum number of revisions in one query for their writers. A request can have 2,000 fields, and
the server counts each of a revision's up to 9 bytes as one."""


class KeyHistoryEvent(NamedTuple):
    """A key was written or deleted."""

    revision: int
    key: bytes
    is_deleted: bool


def fetch_revision_at_time(connection: Connection, timestamp: float) -> int | None:
    """Return the newest revision at a time, or None if no member knows it."""
    try:
        request = insightpb.WritersRequest(at=round(timestamp * 1000))
        response = connection.request(WRITERS, request)
    except InvalidRequest as error:
        if error.code != UNKNOWN_METHOD:
            raise
        raise CommandError(
            "etcd members do not record when keys were written: specify a revision, not a time"
        ) from None
    return response.at if response.HasField("at") else None


def _format_utc(timestamp: float) -> str:
    return f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M:%S}"


def run_history(invocation: Invocation) -> int:
    """Show who wrote and deleted keys, with the newest changes last."""
    args = require_args(invocation, 0, 1, "history accepts at most one prefix")
    prefix = encode_arg(args[0]) if args else b""
    connection = Connection(invocation)
    # Every response has the newest revision. The response to this request is short.
    request = pb.RangeRequest(key=prefix or b"\0", count_only=True)
    newest = connection.request(RANGE, request).header.revision
    after: int = invocation["after"] or _find_start_revision(
        connection, invocation["since"], newest
    )
    events = run_with_connections(
        invocation, lambda connections: _fetch_key_events(connections, prefix, after, newest)
    )
    for line in format_history(events, _fetch_revision_authors(connection, events)):
        write_stdout(f"{line}\n")
    return 0


def _find_start_revision(connection: Connection, seconds: float, newest: int) -> int:
    """Return the newest revision at the given number of seconds ago."""
    revision = fetch_revision_at_time(connection, time.time() - seconds)
    if revision is None:
        sys.stderr.write(
            "No member knows the revision at that time, so older changes may be shown\n"
        )
        return max(0, newest - FALLBACK_REVISION_COUNT)
    return revision


async def _fetch_key_events(
    connections: ClusterConnections, prefix: bytes, after: int, until: int
) -> list[KeyHistoryEvent]:
    """Return the changes of keys after one revision, up to another. Report and skip those that the
    server cannot send."""
    events: list[KeyHistoryEvent] = []
    cancel_reason = ""

    def record_response(response: pb.WatchResponse) -> None:
        nonlocal cancel_reason
        cancel_reason = response.cancel_reason
        events.extend(
            KeyHistoryEvent(event.kv.mod_revision, event.kv.key, bool(event.type))
            for event in response.events
            if event.kv.mod_revision <= until
        )

    key_range = prefix or b"\0", get_prefix_range_end(prefix)
    while True:
        watch = WatchStream(connections.transport, connections.view, key_range, after=after)
        watch.on_response = record_response
        try:
            await _read_until(watch, until)
        except Restored:
            raise
        except Compacted as error:
            if cancel_reason == ResponseExceedsMemoryBudget.message:
                after = error.revision - 1
                print_stderr(f"Revision {after} is not shown, because it changed too many keys")
            else:
                after = error.revision
                print_stderr(f"History before revision {after} has been compacted")
        else:
            return events


async def _read_until(watch: WatchStream, revision: int) -> None:
    await watch.start()
    # If the last writes were to other keys, no event shows that this prefix is complete. The
    # response to a progress request does.
    while watch.received_revision < revision:
        await watch.request_progress()
        await watch.read()


def _fetch_revision_authors(
    connection: Connection, events: Sequence[KeyHistoryEvent]
) -> dict[int, insightpb.Writer]:
    """Return who wrote each revision. Empty for etcd, which does not record it."""
    revisions = sorted({event.revision for event in events})
    writers: dict[int, insightpb.Writer] = {}
    for start in range(0, len(revisions), _MAX_REVISIONS_PER_QUERY):
        request = insightpb.WritersRequest(
            revisions=revisions[start : start + _MAX_REVISIONS_PER_QUERY]
        )
        try:
            response = connection.request(WRITERS, request)
        except InvalidRequest as error:
            if error.code != UNKNOWN_METHOD:
                raise
            break
        writers.update((writer.revision, writer) for writer in response.writers)
    return writers


def format_history(
    events: Sequence[KeyHistoryEvent], writers: dict[int, insightpb.Writer]
) -> Iterator[str]:
    """Yield one line for each group of changes that a user made in the same second. If the time or
    the user is unknown, each revision has its own line."""

    def get_group_key(event: KeyHistoryEvent) -> tuple[str, str, bool, int]:
        writer = writers.get(event.revision, insightpb.Writer())
        time_text = _format_utc(writer.time / 1000) if writer.HasField("time") else ""
        is_known = time_text and writer.HasField("user")
        author = describe_author(writer.user, writer.address)
        return time_text, author, event.is_deleted, 0 if is_known else event.revision

    for (time_text, user, is_deleted, _), grouped in groupby(events, key=get_group_key):
        group = list(grouped)
        keys = list(dict.fromkeys(escape_for_terminal(event.key) for event in group))
        verb = "deleted" if is_deleted else "wrote"
        names = ", ".join(keys[:MAX_KEYS_PER_LINE])
        keys_text = names if len(keys) <= MAX_KEYS_PER_LINE else f"{len(keys):,} keys: {names}, ..."
        action = f"{escape_for_terminal(user)} {verb}" if user else verb
        yield f"{time_text:<19}  revision {group[-1].revision}  {action} {keys_text}".lstrip()
