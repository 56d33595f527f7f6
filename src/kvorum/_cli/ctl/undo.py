"""``undo``, which returns keys to an earlier state."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from kvorum._cli.ctl.connection import Connection, encode_arg, require_args
from kvorum._cli.ctl.error_messages import to_partial_write_error
from kvorum._cli.ctl.history import MAX_KEYS_PER_LINE, fetch_revision_at_time
from kvorum._cli.ctl.pagination import iter_range_pages
from kvorum._cli.ctl.printer import write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, EXIT_ERROR, EXIT_INTERRUPTED, CommandError
from kvorum._common.stdio import escape_for_terminal
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum.client.errors import Error
from kvorum.client.operations.batches import Batches
from kvorum.client.rpc_methods import TXN

MAX_PREVIEW_CHANGES: Final = 40
"""Maximum number of changes to list before asking for confirmation."""
_MAX_VALUE_CHARS: Final = 40
"""Maximum number of characters to show of a value."""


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
    usage = "undo requires one prefix, and quotes around a date with a time"
    [arg] = require_args(invocation, 1, 1, f"{usage}: undo /prod/ --at '2026-12-20 10:42:00'")
    if not invocation["at"]:
        raise CommandError(
            "specify the time or revision to return to: --at '10:42:00', or --at REVISION",
            EXIT_BAD_ARGS,
        )
    prefix, connection = encode_arg(arg), Connection(invocation, limits_requests=False)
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
    conflicts = len(diffs) - _apply_diffs(invocation, connection, diffs)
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
    from kvorum._operations.backup.errors import BackupError
    from kvorum._operations.backup.restore_time import parse_revision_or_time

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
    from kvorum._cli.framework.backup_archives import open_archive_at_revision
    from kvorum._member.mvcc.offline_reader import read_live_records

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


def _apply_diffs(invocation: Invocation, connection: Connection, diffs: Sequence[KeyDiff]) -> int:
    """Restore keys, and return how many were restored."""
    restored = 0
    try:
        for batch in (batches := Batches(diffs, size_of=_get_request_bytes)):
            with batches.shrink_if_refused(batch):
                for _ in _revert_keys(connection, batch):
                    restored += 1
    except Error as error:
        raise to_partial_write_error(error, invocation, restored, len(diffs)) from None
    return restored


def _get_request_bytes(diff: KeyDiff) -> int:
    """The key is also in the condition."""
    return len(diff.key) * 2 + (len(diff.old.value) if diff.old is not None else 0)


def _revert_keys(connection: Connection, diffs: list[KeyDiff]) -> Iterator[KeyDiff]:
    """Restore the keys that have not changed since they were read, and yield each of them."""
    request = pb.TxnRequest(
        compare=map(_make_unchanged_compare, diffs), success=map(_make_revert_op, diffs)
    )
    if connection.request(TXN, request).succeeded:
        yield from diffs
    elif middle := len(diffs) // 2:
        # A single changed key fails the whole transaction, so split it to find that key.
        yield from _revert_keys(connection, diffs[:middle])
        yield from _revert_keys(connection, diffs[middle:])


def _make_unchanged_compare(diff: KeyDiff) -> pb.Compare:
    revision = diff.current.mod_revision if diff.current is not None else 0
    return pb.Compare(key=diff.key, target=pb.Compare.MOD, mod_revision=revision)


def _make_revert_op(diff: KeyDiff) -> pb.RequestOp:
    if diff.old is None:
        return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=diff.key))
    return pb.RequestOp(request_put=pb.PutRequest(key=diff.key, value=diff.old.value))
