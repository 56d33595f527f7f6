"""Checks an entire database for ``verify``, and continues past corrupt parts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum._cli.framework.errors import CommandError
from kvorum._cli.utl.snapshot_digest import DigestVerifier, has_digest
from kvorum._cli.utl.verify_findings import VerifyFindings
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.progress import report_phase
from kvorum._common.types import KeyValuePair
from kvorum._hosting.provisioning.database_io import MetaBucketBuffer
from kvorum._hosting.provisioning.source_database import open_database_readonly, retry_while_locked
from kvorum._member.backend import BackendError, Bucket, DatabaseLockedError
from kvorum._member.backend.errors import DatabaseFormatError
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.membership import ClusterMember
from kvorum._member.mvcc.revision import REV_KEY_LEN, REV_SEPARATOR, main_revision
from kvorum._member.server.apply.meta_bucket import read_consistent_index
from kvorum._wire.bolt.errors import BoltError, BoltLockedError
from kvorum._wire.bolt.reader import BoltFile, CorruptKeyRange
from kvorum._wire.pb import authpb, leasepb, mvccpb

_CHUNK_RECORDS: Final = 500

_RECORD_PARSERS: Final[Mapping[Bucket, Callable[[bytes], Any]]] = {
    Bucket.MEMBERS: ClusterMember.from_json,
    Bucket.LEASE: leasepb.Lease.FromString,
    Bucket.AUTH_USERS: authpb.User.FromString,
    Bucket.AUTH_ROLES: authpb.Role.FromString,
}


class DatabaseVerifier:
    """Checks one database. ``applied_index`` is the last entry that was applied to it; None if this
    cannot be read."""

    def __init__(self, path: Path, timeout: float) -> None:
        """Check the database. Blocks. Raises BoltLockedError, DatabaseOpenError or OSError if the
        database is in use, is from another release, or cannot be opened."""
        self.findings = VerifyFindings(path)
        self.applied_index: int | None = None
        self._meta: dict[bytes, bytes] = {}
        self._revision_count = 0
        self._last_revision = 0
        if has_digest(path):
            self._check_digest(path)
        check = self._check_lmdb if is_lmdb_file(path) else self._check_bolt
        try:
            self._summarize(check(path, timeout))
        except (BoltLockedError, DatabaseFormatError, DatabaseLockedError):
            # These are subclasses of the next errors, but do not mean corruption.
            raise
        except (BackendError, BoltError) as error:
            self.findings.add_problem(str(error), "the whole database")

    def _summarize(self, size: int) -> None:
        index, term = read_consistent_index(MetaBucketBuffer(self._meta))
        self.applied_index = index
        self.findings.summary = (
            f"{format_byte_size(size)}, {self._revision_count} revisions up to"
            f" {self._last_revision}, applied up to entry {index} of term {term}"
        )

    def _check_digest(self, path: Path) -> None:
        try:
            with DigestVerifier(path, required=True) as digest:
                digest.check()
        except CommandError:
            self.findings.add_problem(
                "the database does not match the checksum of the backup",
                "unknown: any value may have changed",
            )

    def _check_lmdb(self, path: Path, timeout: float) -> int:
        """Check a Kvorum database, and return its size in bytes."""
        with open_database_readonly(path, timeout) as source:
            for bucket in Bucket:
                for chunk in source.view.chunks(bucket, _CHUNK_RECORDS):
                    self._check_items(bucket, chunk)
            return source.size

    def _check_bolt(self, path: Path, timeout: float) -> int:
        with retry_while_locked(lambda: BoltFile(path), timeout) as file:
            report_phase(
                "Reading the database",
                lambda: min(file.pages_read * file.page_size / file.db_size, 1.0),
            )
            for name in file.buckets():
                self._check_bucket(file, name)
            return file.db_size

    def _check_bucket(self, file: BoltFile, name: bytes) -> None:
        bucket = next((bucket for bucket in Bucket if bucket.encode() == name), None)
        if bucket is None:
            self.findings.add_problem(f"unknown bucket {name!r}", "")
            return
        for part in file.salvage_bucket(name):
            if isinstance(part, CorruptKeyRange):
                self.findings.add_problem(str(part.error), _describe_lost_records(bucket, part))
            elif part:
                self._check_items(bucket, part)

    def _check_items(self, bucket: Bucket, items: list[KeyValuePair]) -> None:
        if bucket is Bucket.KEY:
            self._revision_count += len(items)
            self._last_revision = max(self._last_revision, main_revision(items[-1][0]))
            for revision in _find_invalid_revisions(items):
                self.findings.add_problem(
                    f"the record of revision {revision} is invalid", f"revision {revision}"
                )
            return
        if bucket is Bucket.META:
            self._meta.update(items)
        parse = _RECORD_PARSERS.get(bucket)
        for key, value in items if parse else ():
            try:
                parse(value)  # type: ignore[misc]
            except (ValueError, DecodeError):
                description = f"the record {key!r} of bucket {bucket}"
                self.findings.add_problem(f"cannot read {description}", description)


def _find_invalid_revisions(items: list[KeyValuePair]) -> Iterator[int]:
    """Yield the revisions with invalid records."""
    parse = mvccpb.KeyValue.FromString
    for revision, record in items:
        main = main_revision(revision)
        is_put = len(revision) == REV_KEY_LEN
        if len(revision) not in (REV_KEY_LEN, REV_KEY_LEN + 1) or revision[8] != REV_SEPARATOR:
            yield main
            continue
        # A restore with an increased revision writes an empty record.
        if not record:
            continue
        try:
            kv = parse(record)
        except DecodeError:
            yield main
            continue
        # The record of a deletion contains only the key.
        if kv.mod_revision != (main if is_put else 0):
            yield main


def _describe_lost_records(bucket: Bucket, part: CorruptKeyRange) -> str:
    """Describe the contents of a part of the file that cannot be read."""
    if bucket is not Bucket.KEY:
        return f"records of bucket {bucket} from {part.first!r} on"
    first = main_revision(part.first) if part.first else 0
    if part.end is None:
        return f"all revisions from {first} on" if first else "all revisions"
    return f"revisions {first} to {main_revision(part.end)}"
