"""``history`` and ``undo``: show who changed keys, and return keys to an earlier state."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from kvorum.cli.ctl.async_helpers import ClusterConnections, run_with_connections
from kvorum.cli.ctl.connection import Connection, encode_arg, require_args
from kvorum.cli.ctl.insight_client import UNKNOWN_METHOD, WRITERS
from kvorum.cli.ctl.pagination import iter_range_pages
from kvorum.cli.ctl.printer import write_stdout
from kvorum.cli.framework.argparser import Invocation
from kvorum.cli.framework.errors import EXIT_BAD_ARGS, EXIT_ERROR, EXIT_INTERRUPTED, CommandError
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import Compacted, InvalidRequest
from kvorum.client.operations.kv import TOO_MANY_OPS_MESSAGE
from kvorum.client.rpc_methods import RANGE, TXN
from kvorum.common.key_ranges import get_prefix_range_end
from kvorum.common.reserved_names import describe_author
from kvorum.common.stdio import escape_for_terminal
from kvorum.pb import etcdserverpb as pb
from kvorum.pb import insightpb, mvccpb

MAX_KEYS_PER_LINE: Final = 3
"""Maximum number of keys that a line of history names."""
FALLBACK_REVISION_COUNT: Final = 10_000
"""Number of revisions to show if it is unknown when they were written."""
MAX_PREVIEW_CHANGES: Final = 40
"""Maximum number of changes to list before asking for confirmation."""
_MAX_VALUE_CHARS: Final = 40
"""Maximum number of characters to show of a value."""
_MAX_REVISIONS_PER_QUERY: Final = 1000
"""Maximum number of revisions in one query for their writers."""
_MAX_TXN_OPS: Final = 128
_MAX_TXN_BYTES: Final = 1 << 20
"""Maximum number of operations and bytes in a transaction, by etcd's default limits."""


class KeyHistoryEvent(NamedTuple):
    """A key was written or deleted."""

    revision: int
    key: bytes
    is_deleted: bool


# --- times ----------------------------------------------------------------------------------------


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


# --- history --------------------------------------------------------------------------------------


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
    try:
        events = run_with_connections(
            invocation, lambda connections: _fetch_key_events(connections, prefix, after, newest)
        )
    except Compacted as error:
        # Show the rest of the history.
        compacted = error.revision
        sys.stderr.write(f"History before revision {compacted} has been compacted\n")
        events = run_with_connections(
            invocation,
            lambda connections: _fetch_key_events(connections, prefix, compacted, newest),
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
    """Return the changes of keys after one revision, up to another."""
    events: list[KeyHistoryEvent] = []

    def record_events(response: pb.WatchResponse) -> None:
        events.extend(
            KeyHistoryEvent(event.kv.mod_revision, event.kv.key, bool(event.type))
            for event in response.events
        )

    watch = WatchStream(
        connections.transport,
        connections.view,
        (prefix or b"\0", get_prefix_range_end(prefix)),
        after=after,
    )
    watch.on_response = record_events
    await watch.start()
    # If the last writes were to other keys, no event shows that this prefix is complete. The
    # response to a progress request does.
    while watch.received_revision < until:
        await watch.request_progress()
        await watch.read()
    return [event for event in events if event.revision <= until]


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


# --- undo -----------------------------------------------------------------------------------------


class KeyDiff(NamedTuple):
    """A key that has changed. ``old`` or ``current`` is None if the key did not exist at that
    time."""

    key: bytes
    old: mvccpb.KeyValue | None
    current: mvccpb.KeyValue | None

    @property
    def is_leased(self) -> bool:
        return any(pair is not None and pair.lease for pair in (self.old, self.current))

    def __str__(self) -> str:
        key = escape_for_terminal(self.key)
        if self.current is None:
            return f"recreate  {key}: {_abbreviate_value(self.old)}"
        if self.old is None:
            return f"delete    {key}: {_abbreviate_value(self.current)}"
        return (
            f"revert    {key}: {_abbreviate_value(self.current)} -> {_abbreviate_value(self.old)}"
        )


def _abbreviate_value(pair: mvccpb.KeyValue | None) -> str:
    # Truncate first, because values can have several megabytes.
    text = escape_for_terminal(pair.value[: 4 * _MAX_VALUE_CHARS + 4] if pair is not None else b"")
    return text if len(text) <= _MAX_VALUE_CHARS else f"{text[:_MAX_VALUE_CHARS]}..."


def run_undo(invocation: Invocation) -> int:
    """Return the keys under a prefix to their state at an earlier time."""
    [arg] = require_args(invocation, 1, 1, "undo requires one prefix")
    if not invocation["at"]:
        raise CommandError(
            "specify the time or revision to return to: --at '10:42:00', or --at REVISION",
            EXIT_BAD_ARGS,
        )
    prefix, connection = encode_arg(arg), Connection(invocation)
    old_kvs: Iterable[mvccpb.KeyValue]
    if invocation["from"]:
        revision, old_kvs = _read_keys_from_archive(invocation, prefix)
    else:
        revision = _resolve_revision(connection, invocation["at"])
        old_kvs = _iter_key_values(connection, prefix, revision)
    all_diffs = list(diff_key_values(old_kvs, _iter_key_values(connection, prefix)))
    # A lock that was recreated without its lease would be held forever.
    diffs = [diff for diff in all_diffs if invocation["leased"] or not diff.is_leased]
    _print_undo_preview(diffs, [diff for diff in all_diffs if diff.is_leased], invocation["leased"])
    if not all_diffs:
        write_stdout(f"Nothing to undo: there are no differences from revision {revision}\n")
        return 0
    if not diffs:
        raise CommandError("nothing was changed, because all keys that differ have a lease")
    _confirm_undo(assume_yes=invocation["yes"])
    conflicts = sum(len(_revert_keys(connection, batch)) for batch in _batch_diffs(diffs))
    write_stdout(f"Restored {_format_key_count(len(diffs) - conflicts)} to revision {revision}\n")
    if conflicts:
        sys.stderr.write(
            f"Skipped {_format_key_count(conflicts)}, because other clients made changes in the"
            " meantime. Run the command again to review them\n"
        )
        return EXIT_ERROR
    return 0


def _format_key_count(count: int) -> str:
    return f"{count:,} key{'' if count == 1 else 's'}"


def _resolve_revision(connection: Connection, text: str) -> int:
    # Imported here because few commands need it.
    from kvorum.backup.errors import BackupError
    from kvorum.backup.restore_point import parse_revision_or_time

    try:
        target = parse_revision_or_time(text, datetime.now(UTC))
    except BackupError as error:
        raise CommandError(str(error), EXIT_BAD_ARGS) from None
    if isinstance(target, int):
        return target
    revision = fetch_revision_at_time(connection, target.timestamp())
    if revision is None:
        raise CommandError(
            f"no member knows the revision at {text}, because it is too long ago, or they were"
            " not running: specify a revision, or a backup archive (--from)"
        )
    return revision


def _iter_key_values(
    connection: Connection, prefix: bytes, revision: int = 0
) -> Iterator[mvccpb.KeyValue]:
    for page in iter_range_pages(connection, prefix, revision=revision):
        yield from page.kvs


def _read_keys_from_archive(
    invocation: Invocation, prefix: bytes
) -> tuple[int, list[mvccpb.KeyValue]]:
    """Return the revision at the time that --at specifies, and the keys at that revision."""
    from kvorum.cli.framework.backup_archives import open_archive_at_revision
    from kvorum.member.mvcc.offline_reader import read_live_records

    with open_archive_at_revision(invocation["from"], invocation, prefix) as (revision, view):
        records = read_live_records(view, prefix).values()
        return revision, [mvccpb.KeyValue.FromString(record) for record in records]


def diff_key_values(
    old_kvs: Iterable[mvccpb.KeyValue], current_kvs: Iterable[mvccpb.KeyValue]
) -> Iterator[KeyDiff]:
    """Yield the keys that differ. Both iterables must be sorted by key, and are read in
    parallel."""
    old_diffs = (KeyDiff(pair.key, pair, None) for pair in old_kvs)
    new_diffs = (KeyDiff(pair.key, None, pair) for pair in current_kvs)
    by_key = attrgetter("key")
    for key, grouped in groupby(merge(old_diffs, new_diffs, key=by_key), key=by_key):
        first, *second = grouped  # if a key is in both, the old one comes first
        old, new = first.old, second[0].current if second else first.current
        # An old lease is never restored, so only a key that would now expire differs by its lease.
        if old is None or new is None or old.value != new.value or (new.lease and not old.lease):
            yield KeyDiff(key, old, new)


def _print_undo_preview(
    diffs: Sequence[KeyDiff], leased: Sequence[KeyDiff], includes_leased: bool
) -> None:
    for diff in diffs[:MAX_PREVIEW_CHANGES]:
        write_stdout(f"{diff}\n")
    if len(diffs) > MAX_PREVIEW_CHANGES:
        write_stdout(f"and {len(diffs) - MAX_PREVIEW_CHANGES:,} more\n")
    if leased and includes_leased:
        write_stdout(
            "Restored keys have no lease, so they never expire. A restored lock stays taken, and"
            " a deleted one is taken away from its holder\n"
        )
    elif leased:
        names = ", ".join(escape_for_terminal(diff.key) for diff in leased[:MAX_KEYS_PER_LINE])
        write_stdout(
            f"Skipped {_format_key_count(len(leased))} with a lease or a TTL: {names}"
            f"{', ...' * (len(leased) > MAX_KEYS_PER_LINE)}. To include them, add --leased\n"
        )


def _confirm_undo(*, assume_yes: bool) -> None:
    if assume_yes:
        return
    sys.stdout.flush()
    # Unlike a restore, this overwrites keys that are in use, so scripts must confirm it explicitly.
    if not sys.stdin.isatty():
        raise CommandError(
            "nothing was changed: to apply these changes, add --yes", EXIT_INTERRUPTED
        )
    sys.stderr.write("Continue? [y/N] ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("nothing was changed", EXIT_INTERRUPTED)


def _batch_diffs(diffs: Sequence[KeyDiff]) -> Iterator[list[KeyDiff]]:
    batch: list[KeyDiff] = []
    size = 0
    for diff in diffs:
        # The key is also in the condition.
        diff_size = len(diff.key) * 2 + (len(diff.old.value) if diff.old is not None else 0)
        if batch and (len(batch) == _MAX_TXN_OPS or size + diff_size > _MAX_TXN_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(diff)
        size += diff_size
    if batch:
        yield batch


def _revert_keys(connection: Connection, diffs: list[KeyDiff]) -> list[KeyDiff]:
    """Restore some keys, unless they have changed since they were read. Return those that have."""
    request = pb.TxnRequest(
        compare=map(_make_unchanged_compare, diffs), success=map(_make_revert_op, diffs)
    )
    try:
        if connection.request(TXN, request).succeeded:
            return []
    except InvalidRequest as error:
        if TOO_MANY_OPS_MESSAGE not in error.message or len(diffs) == 1:
            raise
    if len(diffs) == 1:
        return diffs
    # The server's limit may be lower. Also, a single changed key fails the whole transaction, so
    # split it in half to find that key.
    middle = len(diffs) // 2
    halves = diffs[:middle], diffs[middle:]
    return [diff for half in halves for diff in _revert_keys(connection, half)]


def _make_unchanged_compare(diff: KeyDiff) -> pb.Compare:
    revision = diff.current.mod_revision if diff.current is not None else 0
    return pb.Compare(key=diff.key, target=pb.Compare.MOD, mod_revision=revision)


def _make_revert_op(diff: KeyDiff) -> pb.RequestOp:
    if diff.old is None:
        return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=diff.key))
    return pb.RequestOp(request_put=pb.PutRequest(key=diff.key, value=diff.old.value))
