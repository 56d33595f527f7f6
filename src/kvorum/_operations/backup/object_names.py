"""Names of the objects in an archive. They contain everything that is needed to choose between
objects."""

from __future__ import annotations

import re
import secrets
from datetime import UTC, datetime
from enum import Enum
from math import ceil
from typing import Final, NamedTuple

ENCRYPTED_SUFFIX: Final = ".age"
SIGNER_LENGTH: Final = 8
"""Number of hexadecimal digits of the signing key in an object's name. They only say which key to
try. Names must stay below 247 characters, because some stores use them for files, with a suffix."""
SIGNATURE_LENGTH: Final = 86
DIGEST_AND_SIGNER: Final = (
    rf"-([\w-]{{32}})(?:-([0-9a-f]{{{SIGNER_LENGTH}}})-[\w-]{{{SIGNATURE_LENGTH}}})?"
)
"""The pattern for the end of a name, before its extension."""
_MAX_REVISION: Final = (1 << 62) - 1
"""The highest revision allowed in a name. Calculations with higher ones would overflow 64 bits."""
_TIMESTAMP: Final = r"(?:19|2\d)\d{6}T\d{6}Z"
_NONCE: Final = r"[0-9a-f]{8}"
_NAME_PATTERN: Final = re.compile(
    rf"([0-9a-f]{{16}})/({_TIMESTAMP}-{_NONCE})/"
    rf"(?:(full|tests|damaged)/|changes/(\d{{20}})-)(\d{{20}})-(?:([0-9a-f]{{8}})-)?({_TIMESTAMP})"
    rf"-(\d{{1,15}})-(\d{{1,15}})-({_NONCE})-[0-9a-f]{{4}}(?:{DIGEST_AND_SIGNER})?"
    r"\.(?:db\.zst|pb\.zst|json)(?:\.age)?",
    re.ASCII,
)


class BackupObjectKind(Enum):
    """What an object contains. The values are directory names."""

    FULL = "full"
    CHANGES = "changes"
    TEST = "tests"
    CORRUPTION_MARKER = "damaged"


class BackupObject(NamedTuple):
    """An object in an archive.

    Everything up to revision ``last`` was written by ``time``, in seconds since 1970. Changes start
    after revision ``after``. ``revision_crc`` is the checksum of their last revision (MARK in the
    name). ``signer`` is the start of the public key, or all of it once the signature is verified.
    ``size`` is the size that was written, and ``has_wrong_size`` is set if the store lists another
    one. Files that wait for their upload have no ``digest``.

    ``sequence`` orders the objects of a timeline that have the same revisions, because leases and
    users change without a new revision. All objects of a ``writer`` belong to one history.
    """

    cluster: int
    timeline: str
    kind: BackupObjectKind
    last: int
    time: int
    after: int = 0
    revision_crc: int = 0
    writer: str = "00000000"
    name: str = ""
    size: int = 0
    digest: str = ""
    signer: str = ""
    sequence: int = 0
    has_wrong_size: bool = False

    @property
    def has_data(self) -> bool:
        return self.kind in (BackupObjectKind.FULL, BackupObjectKind.CHANGES)

    @property
    def is_encrypted(self) -> bool:
        return self.name.endswith(ENCRYPTED_SUFFIX)

    @property
    def display_name(self) -> str:
        """The name without its digest and signature, which is enough to find the object."""
        return self.name.partition(f"-{self.digest}")[0] if self.digest else self.name

    def with_new_name(self, nonce: str = "") -> BackupObject:
        """Return the backup with a name, which is not signed yet. Without a nonce, it is unique."""
        prefix = f"{self.cluster:016x}/{self.timeline}/{self.kind.value}"
        time, nonce = format_compact_timestamp(self.time), nonce or secrets.token_hex(2)
        tail = f"{time}-{self.sequence}-{self.size}-{self.writer}-{nonce}"
        if self.digest:
            tail += f"-{self.digest}"
        if self.kind is BackupObjectKind.CHANGES:
            name = (
                f"{prefix}/{self.after:020d}-{self.last:020d}-{self.revision_crc:08x}-{tail}.pb.zst"
            )
        else:
            suffix = "db.zst" if self.kind is BackupObjectKind.FULL else "json"
            name = f"{prefix}/{self.last:020d}-{tail}.{suffix}"
        return self._replace(name=name)


def parse_object_name(name: str, stored_size: int | None = None) -> BackupObject | None:
    """Parse the name of an object. Return None if it does not have the form of a backup's name."""
    match = _NAME_PATTERN.fullmatch(name)
    if match is None:
        return None
    cluster, timeline, kind, after, last, revision_crc, *details = match.groups()
    time, sequence, size, writer, digest, signer = details
    try:
        timestamp = int(datetime.fromisoformat(time).timestamp())
    except ValueError:
        return None
    if not int(after or 0) <= int(last) <= _MAX_REVISION:
        return None
    return BackupObject(
        int(cluster, 16),
        timeline,
        BackupObjectKind(kind or "changes"),
        int(last),
        timestamp,
        int(after or 0),
        int(revision_crc or "0", 16),
        writer,
        name,
        int(size),
        digest or "",
        signer or "",
        sequence=int(sequence),
        has_wrong_size=stored_size not in (None, int(size)),
    )


def generate_timeline_name(time: float) -> str:
    """Return a name for a timeline that starts now. Timelines sort by name."""
    return f"{format_compact_timestamp(time)}-{secrets.token_hex(4)}"


def parse_timeline_start(name: str) -> int:
    """Return when a timeline has started, which is known even after its first backups have expired.
    Raises ValueError."""
    return int(datetime.fromisoformat(name.partition("-")[0]).timestamp())


def format_compact_timestamp(time: float) -> str:
    """Format a time for a name. Fractions of a second are rounded up, so that everything written
    before the actual time was also written before the time in the name."""
    return f"{datetime.fromtimestamp(ceil(time), UTC):%Y%m%dT%H%M%SZ}"


def format_time(time: float) -> str:
    """Format a time for display, in a form that the commands also accept."""
    return f"{datetime.fromtimestamp(time, UTC):%Y-%m-%d %H:%M:%S}"
