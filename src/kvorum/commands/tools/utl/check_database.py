"""Checks a whole database for ``verify``, and continues after damaged parts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum.commands.tools.errors import Failure
from kvorum.commands.tools.utl.databases import MetaRecords, open_source
from kvorum.commands.tools.utl.digest import Digest, has_digest
from kvorum.commands.tools.utl.files import patiently
from kvorum.commands.tools.utl.findings import Findings
from kvorum.common.bolt.errors import BoltError, BoltLocked
from kvorum.common.bolt.reader import BoltFile, Damage
from kvorum.common.gotext import size_text
from kvorum.common.pb import authpb, leasepb, mvccpb
from kvorum.common.types import Item
from kvorum.member.backend import BackendError, Bucket, LockedError
from kvorum.member.backend.image import is_image
from kvorum.member.membership import ClusterMember
from kvorum.member.mvcc.revision import REV_KEY_LEN, SEPARATOR, main_of
from kvorum.member.server.apply.meta import read_applied

_CHUNK: Final = 500

_READERS: Final[Mapping[Bucket, Callable[[bytes], Any]]] = {
    Bucket.MEMBERS: ClusterMember.from_json,
    Bucket.LEASE: leasepb.Lease.FromString,
    Bucket.AUTH_USERS: authpb.User.FromString,
    Bucket.AUTH_ROLES: authpb.Role.FromString,
}


class DatabaseCheck:
    """The check of one database. ``applied`` is the last entry that was applied to it; None if this
    cannot be read."""

    def __init__(self, path: Path, timeout: float) -> None:
        """Check the database. Blocks. Raises BoltLocked, LockedError or OSError if the database is
        in use or cannot be opened."""
        self.findings = Findings(path)
        self.applied: int | None = None
        self._meta: dict[bytes, bytes] = {}
        self._revisions = 0
        self._last = 0
        if has_digest(path):
            self._check_digest(path)
        check = self._check_ours if is_image(path) else self._check_etcds
        try:
            self._summarize(check(path, timeout))
        except (BoltLocked, LockedError):
            # These are subclasses of the next errors, but do not mean damage.
            raise
        except (BackendError, BoltError) as error:
            self.findings.add(str(error), "the whole database")

    def _summarize(self, size: int) -> None:
        index, term = read_applied(MetaRecords(self._meta))
        self.applied = index
        self.findings.holds = (
            f"{size_text(size)}, {self._revisions} revisions up to {self._last},"
            f" applied up to entry {index} of term {term}"
        )

    def _check_digest(self, path: Path) -> None:
        try:
            with Digest(path, needed=True) as digest:
                digest.check()
        except Failure:
            self.findings.add(
                "the database does not match the checksum of the backup",
                "unknown: any value may have changed",
            )

    def _check_ours(self, path: Path, timeout: float) -> int:
        """Check a database of Kvorum. Returns its size in bytes."""
        with open_source(path, timeout) as source:
            for bucket in Bucket:
                for chunk in source.view.chunks(bucket, _CHUNK):
                    self._check_items(bucket, chunk)
            return source.size

    def _check_etcds(self, path: Path, timeout: float) -> int:
        with patiently(lambda: BoltFile(path), timeout) as file:
            for name in file.buckets():
                self._check_bucket(file, name)
            return file.db_size

    def _check_bucket(self, file: BoltFile, name: bytes) -> None:
        bucket = next((bucket for bucket in Bucket if bucket.encode() == name), None)
        if bucket is None:
            self.findings.add(f"unknown bucket {name!r}", "")
            return
        for part in file.salvage(name):
            if isinstance(part, Damage):
                self.findings.add(str(part.error), _described(bucket, part))
            elif part:
                self._check_items(bucket, part)

    def _check_items(self, bucket: Bucket, items: list[Item]) -> None:
        if bucket is Bucket.KEY:
            self._revisions += len(items)
            self._last = max(self._last, main_of(items[-1][0]))
            for wrong in _wrong_records(items):
                self.findings.add(f"the record of revision {wrong} is invalid", f"revision {wrong}")
            return
        if bucket is Bucket.META:
            self._meta.update(items)
        read = _READERS.get(bucket)
        for key, value in items if read else ():
            try:
                read(value)  # type: ignore[misc]
            except (ValueError, DecodeError):
                what = f"the record {key!r} of bucket {bucket}"
                self.findings.add(f"cannot read {what}", what)


def _wrong_records(items: list[Item]) -> Iterator[int]:
    """Yield the revisions with invalid records."""
    parse = mvccpb.KeyValue.FromString
    for revision, record in items:
        main = main_of(revision)
        is_put = len(revision) == REV_KEY_LEN
        if len(revision) not in (REV_KEY_LEN, REV_KEY_LEN + 1) or revision[8] != SEPARATOR:
            yield main
            continue
        # A restore with an increased revision writes an empty record.
        if not record:
            continue
        try:
            found = parse(record)
        except DecodeError:
            yield main
            continue
        # The record of a deletion contains only the key.
        if found.mod_revision != (main if is_put else 0):
            yield main


def _described(bucket: Bucket, part: Damage) -> str:
    """Describe the contents of a part of the file that cannot be read."""
    if bucket is not Bucket.KEY:
        return f"records of bucket {bucket} from {part.first!r} on"
    first = main_of(part.first) if part.first else 0
    if part.end is None:
        return f"all revisions from {first} on" if first else "all revisions"
    return f"revisions {first} to {main_of(part.end)}"
