"""Reads information from a database that is not in use: a backup, or the data of a stopped
member."""

from __future__ import annotations

from typing import Final

from kvorum._common.types import RevKey
from kvorum._member.backend import Bucket, RevisionSorter
from kvorum._member.backend.read_view import DatabaseView
from kvorum._member.mvcc.hash import HashRevisionScope, KeyValueHash, hash_records
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.revision import (
    FINISHED_COMPACT_KEY,
    REV_KEY_LEN,
    SCHEDULED_COMPACT_KEY,
    main_revision,
    rev_lower_bound,
)

RECORDS_PER_CHUNK: Final = 2000
"""The number of records to read at a time."""


def read_last_revision(view: DatabaseView) -> int:
    """Return the newest revision in a database, or 0 if it is empty."""
    last = 0
    for chunk in view.chunks(Bucket.KEY, RECORDS_PER_CHUNK):
        last = main_revision(chunk[-1][0])
    return last


def read_compact_revision(view: DatabaseView) -> int:
    """Return the revision of the last compaction, or -1 if there was none."""
    markers = [
        view.get(Bucket.META, name) for name in (FINISHED_COMPACT_KEY, SCHEDULED_COMPACT_KEY)
    ]
    # If a compaction was scheduled, a member would complete it first.
    return max((main_revision(marker) for marker in markers if marker), default=-1)


def hash_at_revision(view: DatabaseView, rev: int, compact_rev: int) -> KeyValueHash:
    """Return the hash at a revision that a member would have after a compaction at ``compact_rev``.

    This can be a later compaction than the last one in the database. -1 means no compaction.
    """
    superseded = None
    if compact_rev >= 0:
        superseded, has_keys = _find_superseded_revisions(view, rev, compact_rev)
        if not has_keys:  # then everything counts that the compaction has left: see hash.py
            superseded, _ = _find_superseded_revisions(view, compact_rev, compact_rev)
    return hash_records(view, HashRevisionScope(rev, compact_rev, superseded=superseded), iter)


def _find_superseded_revisions(
    view: DatabaseView, rev: int, compact_rev: int
) -> tuple[RevisionSorter, bool]:
    """Return the revisions up to ``compact_rev`` that a compaction at ``rev`` would delete, and
    whether there are any keys at ``rev``.

    These are all revisions except the latest one of each key that exists.
    """
    latest_by_key: dict[bytes, bytes] = {}
    superseded = RevisionSorter()
    compact_bound = rev_lower_bound(compact_rev + 1)
    for chunk in view.chunks(Bucket.KEY, RECORDS_PER_CHUNK, b"", rev_lower_bound(rev + 1)):
        batch: list[RevKey] = []
        for revision, record in chunk:
            key = decode_key(record)
            previous = latest_by_key.pop(key, None)
            if previous is not None and previous < compact_bound:
                batch.append(RevKey(previous))
            if len(revision) == REV_KEY_LEN:
                latest_by_key[key] = revision
            elif revision < compact_bound:
                batch.append(RevKey(revision))
        superseded.add(batch)
    superseded.sort(iter)
    return superseded, bool(latest_by_key)


def read_live_records(view: DatabaseView, prefix: bytes = b"") -> dict[bytes, bytes]:
    """Return the records of all existing keys, by key and in key order.

    Only the result is kept in memory.
    """
    records: dict[bytes, bytes] = {}
    for chunk in view.chunks(Bucket.KEY, RECORDS_PER_CHUNK):
        for revision, record in chunk:
            key = decode_key(record)
            # When a cluster is restored, it may start with a record that has no key.
            if not key or not key.startswith(prefix):
                continue
            if len(revision) == REV_KEY_LEN:
                records[key] = record
            else:
                records.pop(key, None)
    return dict(sorted(records.items()))
