"""The storage version: the release of etcd whose members can read the database.

It follows the cluster version, so that an older release can take over the database during a
downgrade. Since 3.6, the version is stored in the database. This is the only difference between the
formats of 3.5 and 3.6. From 3.6 to 3.7, only the number changes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvorum._common.types import Term
from kvorum._member.membership.cluster_version import (
    MAX_SUPPORTED_VERSION,
    MIN_SUPPORTED_VERSION,
    Version,
    parse_version,
)
from kvorum._member.raft.types import Entry, EntryType
from kvorum._member.server.apply.meta_bucket import (
    MetaBucketBackend,
    delete_storage_version,
    read_storage_version,
    write_storage_version,
)
from kvorum._member.server.apply.v2request import is_v2_request
from kvorum._member.server.consensus.request_codec import decode_request

FIRST_STORED_VERSION: Final = Version(3, 6)
"""The first version that is stored in the database."""
MIN_STORAGE_VERSION: Final = FIRST_STORED_VERSION.previous_minor()
"""The oldest version to or from which a database can be migrated."""

_DOWNGRADE_TEST_KIND: Final = "downgrade_version_test"
_NO_PLAN_TEXT: Final = "cannot create migration plan"


class StorageMigrationError(Exception):
    """Raised when the database must keep its version. The message contains the reason."""


def detect_storage_version(backend: MetaBucketBackend, term: Term) -> Version | None:
    """Return the version of a database, or None if it is unknown. ``term`` is that of the last
    applied entry. Versions before 3.5 do not record it, so a database with a term but without a
    version belongs to 3.5."""
    stored = parse_version(read_storage_version(backend))
    if stored is not None:
        return stored
    # For example, the database of etcd 3.4 has neither.
    return MIN_STORAGE_VERSION if term else None


def get_target_storage_version(cluster_version: Version | None) -> Version | None:
    """Return the storage version for a cluster version. Return None while the cluster has no
    version, or only `MIN_SUPPORTED_VERSION`, which it has until all members have reported their
    releases."""
    return (
        None
        if cluster_version is None or cluster_version == MIN_SUPPORTED_VERSION
        else cluster_version
    )


def migrate_storage_schema(
    backend: MetaBucketBackend, current: Version | None, target: Version, log: Iterable[Entry]
) -> list[Version]:
    """Migrate the database from one version to another, one minor version at a time. Return the
    versions along the way: from 3.7 to 3.5, these are 3.6 and 3.5.

    ``log`` contains the entries since the last snapshot. After a downgrade, a member of the older
    release would have to read them.

    Raises:
        StorageMigrationError: one of the versions is not supported, or ``target`` cannot read an
            entry in the log.
    """
    if current is None:
        raise StorageMigrationError(
            "cannot detect storage schema version: missing term information"
        )
    if current.major != target.major:
        raise StorageMigrationError(
            f"{_NO_PLAN_TEXT}: changing major storage version is not supported"
        )
    # A later release may have changed more than the version, in ways that are unknown here.
    for version in (current, target):
        if not MIN_STORAGE_VERSION <= version <= MAX_SUPPORTED_VERSION:
            raise StorageMigrationError(f'{_NO_PLAN_TEXT}: version "{version}" is not supported')
    # A newer release can read everything that an older one has written.
    if target < current:
        _check_log_readable_by_version(log, target)
    direction = 1 if target > current else -1
    minors = range(current.minor + direction, target.minor + direction, direction)
    steps = [Version(current.major, minor) for minor in minors]
    assert (steps[-1] if steps else current) == target, (steps, current, target)
    for step in steps:
        # etcd 3.5 does not know the field, so it would not remove it.
        if step < FIRST_STORED_VERSION:
            delete_storage_version(backend)
        else:
            write_storage_version(backend, str(step))
    return steps


def _check_log_readable_by_version(log: Iterable[Entry], target: Version) -> None:
    """Raise `StorageMigrationError` if the log has an entry that ``target`` cannot read."""
    required = max(
        (_get_min_version_for_entry(entry) for entry in log), default=MIN_STORAGE_VERSION
    )
    if target < required:
        raise StorageMigrationError(
            "cannot downgrade storage, WAL contains newer entries, as the target version"
            f" ({target}) is lower than the version ({required}) detected from WAL logs"
        )


def _get_min_version_for_entry(entry: Entry) -> Version:
    """Return the oldest version that can read an entry. 3.5 can read all requests except one:
    etcd's DowngradeVersionTest, which exists to test this check, and contains the version that it
    needs."""
    if entry.type is not EntryType.NORMAL or not entry.data or is_v2_request(entry.data):
        return MIN_STORAGE_VERSION
    _, kind, request, _ = decode_request(entry.data)
    if kind != _DOWNGRADE_TEST_KIND:
        return MIN_STORAGE_VERSION
    # The kind of the request itself is unknown before 3.6.
    return max(FIRST_STORED_VERSION, parse_version(request.ver) or FIRST_STORED_VERSION)
