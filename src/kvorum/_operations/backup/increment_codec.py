"""Encode and decode incremental backups."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Final, NamedTuple

import google_crc32c
from google.protobuf.message import DecodeError

from kvorum._common.types import KeyValuePair
from kvorum._member.mvcc.revision import REV_KEY_LEN, main_revision
from kvorum._operations.backup.compression_encryption import (
    iter_decompressed_chunks,
    open_compressed_writer,
)
from kvorum._operations.backup.errors import CorruptBackupError
from kvorum._operations.backup.object_names import BackupObject
from kvorum._wire.pb import backuppb as pb
from kvorum._wire.pb.varint import MAX_VARINT_BYTES, read_bounded_varint

MAX_MEMORY_BYTES: Final = 128 << 20
"""Maximum bytes of changes in memory at once: the largest record, or all leases and users. An
object that needs more was not written by a member."""
PART_BYTES: Final = 256 << 10
"""Bytes of records to encode at once. The GIL is held meanwhile."""
FALLBACK_TTL_SECONDS: Final = 60
"""The TTL, in seconds, for a lease that expired before its TTL could be requested."""
LEASES_PER_PART: Final = 2000
"""Number of leases to encode at once."""
_MEMORY_EXPANSION_RATIO: Final = 3
"""Leases take this many times more space in memory than in a file."""
_OBJECT_OVERHEAD_BYTES: Final = 60
"""Bytes of overhead for each Python string, whatever its length."""
# The wire types of the fields of an `Increment`.
_WIRE_VARINT: Final = 0
_WIRE_LENGTH_DELIMITED: Final = 2


class ChangeBatch(NamedTuple):
    """Everything written after revision ``after``, up to ``last``. ``revision_crc`` is the checksum
    of revision ``last``.

    ``records`` are the records, in lists. If leases were not tracked continuously, ``leases``
    starts with a complete list, as of revision ``leases_at``. ``users`` has the buckets of users
    and roles if they changed, as of revision ``users_at``. ``has_more`` is set if further changes
    are ready to be taken.
    """

    after: int
    last: int
    revision_crc: int
    records: Iterable[list[KeyValuePair]]
    writings: Sequence[pb.Writing] = ()
    leases: Iterable[pb.LeaseChange] = ()
    leases_at: int = 0
    users: Sequence[pb.SmallBucket] = ()
    users_at: int = 0
    has_more: bool = False

    @property
    def is_empty(self) -> bool:
        return self.after == self.last and not (self.leases or self.leases_at or self.users_at)


def compute_revision_crc(revision: bytes, record: bytes) -> int:
    """Return the checksum that identifies a revision, computed from its first record."""
    return int(google_crc32c.value(revision + record))


def write_increment(path: Path, cluster: int, batch: ChangeBatch) -> None:
    """Write changes to a new file, part by part. Protobuf merges concatenated messages into one."""
    header = pb.Increment(
        cluster_id=cluster,
        after=batch.after,
        last=batch.last,
        writings=batch.writings,
        leases_at=batch.leases_at,
        users=batch.users,
        users_at=batch.users_at,
    )
    with open_compressed_writer(path) as file:
        file.write(header.SerializeToString())
        leases = iter(batch.leases)
        while chunk := list(islice(leases, LEASES_PER_PART)):
            file.write(pb.Increment(leases=chunk).SerializeToString())
        for part in _split_records_into_messages(batch.records):
            file.write(part.SerializeToString())


def _split_records_into_messages(batches: Iterable[list[KeyValuePair]]) -> Iterator[pb.Increment]:
    revisions, records, size = list[bytes](), list[bytes](), 0
    for items in batches:
        for revision, record in items:
            revisions.append(revision)
            records.append(record)
            size += len(record) + REV_KEY_LEN
            if size >= PART_BYTES:
                yield pb.Increment(revisions=revisions, records=records)
                revisions, records, size = [], [], 0
    yield pb.Increment(revisions=revisions, records=records)


class IncrementalBackupReader(NamedTuple):
    """Reads the changes in a file, chunk by chunk to save memory.

    All methods raise `CorruptBackupError` if the content does not match the file's name.
    """

    path: Path
    backup: BackupObject

    def read_metadata(self) -> pb.Increment:
        """Read the whole file, and return everything except the records."""
        metadata = pb.Increment()
        for _ in self.iter_records(metadata):
            pass
        return metadata

    def compute_checksums(self) -> dict[int, int]:
        """Return a checksum of all records of each revision."""
        checksums: dict[int, int] = {}
        for key, record in chain.from_iterable(self.iter_records(pb.Increment())):
            revision = main_revision(key)
            checksums[revision] = google_crc32c.extend(checksums.get(revision, 0), key + record)
        return checksums

    def iter_records(self, metadata: pb.Increment) -> Iterator[list[KeyValuePair]]:
        """Yield the records in order, and add everything else to ``metadata``."""
        revisions, records, last_key, memory_bytes = list[bytes](), list[bytes](), b"", 0
        try:
            for part in _iter_partial_messages(self.path):
                revisions += part.revisions
                records += part.records
                part.ClearField("revisions")
                part.ClearField("records")
                metadata.MergeFrom(part)
                memory_bytes += _MEMORY_EXPANSION_RATIO * part.ByteSize()
                # Revisions without a record, or records without a revision, wait for the next part.
                unpaired = revisions[len(records) :] + records[len(revisions) :]
                _check_memory_limit(
                    memory_bytes + sum(map(len, unpaired)) + _OBJECT_OVERHEAD_BYTES * len(unpaired)
                )
                items = list(zip(revisions, records, strict=False))
                del revisions[: len(items)], records[: len(items)]
                if items:
                    _check_revision_order(last_key, items, self.backup)
                    last_key = items[-1][0]
                    yield items
            if revisions or records:
                raise ValueError("it has records without a revision")
            _check_content_matches_name(metadata, last_key, self.backup)
        except DecodeError:
            raise CorruptBackupError(self.backup, "its changes cannot be decoded") from None
        except ValueError as error:
            raise CorruptBackupError(self.backup, str(error)) from None


def _iter_partial_messages(path: Path) -> Iterator[pb.Increment]:
    """Parse a message incrementally. Each part consists of complete fields, and together they make
    up the message."""
    buffer, needed = bytearray(), 1
    for chunk in iter_decompressed_chunks(path):
        buffer += chunk
        if len(buffer) < needed:
            continue
        end, needed = _find_last_field_boundary(buffer)
        _check_memory_limit(needed)
        yield pb.Increment.FromString(bytes(memoryview(buffer)[:end]))
        del buffer[:end]
    if buffer:
        raise ValueError("the end of the file is missing")


def _find_last_field_boundary(data: bytearray) -> tuple[int, int]:
    """Return where the last complete field ends, and how many bytes the next field needs. Raises
    ValueError if the data is not a valid message."""
    end = 0
    while end < len(data):
        try:
            tag, offset = _read_varint(data, end)
            value, offset = _read_varint(data, offset)
        except IndexError:
            return end, len(data) - end + 1
        if tag & 7 == _WIRE_LENGTH_DELIMITED:
            offset += value
        elif tag & 7 != _WIRE_VARINT:
            raise ValueError("its changes cannot be decoded")
        if offset > len(data):
            return end, offset - end
        end = offset
    return end, 1


def _read_varint(data: bytearray, offset: int) -> tuple[int, int]:
    """Return the number at an offset, and the offset after it. Raises IndexError if the data ends
    early."""
    value = data[offset]
    if value < 0x80:
        return value, offset + 1
    encoded = bytes(data[offset : offset + MAX_VARINT_BYTES])
    value, size = read_bounded_varint(encoded, 0, len(encoded))
    if value >= 0:
        return value, offset + size
    if size < MAX_VARINT_BYTES:
        raise IndexError("the data ends inside a varint")
    raise ValueError("its changes cannot be decoded")


def _check_memory_limit(size: int) -> None:
    if size > MAX_MEMORY_BYTES:
        raise ValueError(f"reading it would take more than {MAX_MEMORY_BYTES >> 20} MiB of memory")


def _check_revision_order(last_key: bytes, items: list[KeyValuePair], backup: BackupObject) -> None:
    """Check that the revisions are in order, because readers use binary search and append records
    as they come."""
    revisions = [last_key, *(revision for revision, _ in items)]
    if any(first >= second for first, second in pairwise(revisions)):
        raise ValueError("its revisions are not in order")
    if any(not REV_KEY_LEN <= len(revision) <= REV_KEY_LEN + 1 for revision in revisions[1:]):
        raise ValueError("it has an invalid revision")
    if main_revision(revisions[1]) <= backup.after:
        raise ValueError(
            f"it starts with revision {main_revision(revisions[1])}, which its name excludes"
        )


def _check_content_matches_name(
    metadata: pb.Increment, last_key: bytes, backup: BackupObject
) -> None:
    if (metadata.cluster_id, metadata.after, metadata.last) != (
        backup.cluster,
        backup.after,
        backup.last,
    ):
        raise ValueError("its content does not match its name")
    if last_key and main_revision(last_key) != metadata.last:
        raise ValueError(
            f"it ends with revision {main_revision(last_key)}, but its name says {metadata.last}"
        )


def find_revision_at_time(metadata: pb.Increment, time: float) -> int:
    """Return the newest revision that is known to have been written by ``time``; 0 if all of them
    may be later."""
    if not metadata.writings:  # only leases or users have changed
        return 0
    newest = 0
    ends = [write.revision - 1 for write in metadata.writings[1:]] + [metadata.last]
    for write, end in zip(metadata.writings, ends, strict=True):
        if write.time and write.time <= time * 1000:
            newest = end
    return newest
