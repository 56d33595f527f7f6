"""Names of the objects in an archive. They contain everything that is needed to choose between
objects."""

from __future__ import annotations

import re
import secrets
from datetime import UTC, datetime
from enum import Enum
from math import ceil
from typing import Final, NamedTuple

ENCRYPTED: Final = ".age"
DIGEST: Final = 32
"""Length of the digest in an object's name."""
SIGNER: Final = 16
"""Number of hexadecimal digits of the signing key in an object's name."""
SIGNATURE: Final = 86
"""Length of a signature in a name."""
_MAX_REVISION: Final = (1 << 62) - 1
"""The highest revision allowed in a name. Calculations with higher ones would overflow 64 bits."""
_TIME: Final = r"(?:19|2\d)\d{6}T\d{6}Z"
_CHANCE: Final = r"[0-9a-f]{8}"
_NAME: Final = re.compile(
    rf"([0-9a-f]{{16}})/({_TIME}-{_CHANCE})/"
    rf"(?:(full|tests|damaged)/|changes/(\d{{20}})-)(\d{{20}})-(?:([0-9a-f]{{8}})-)?({_TIME})-{_CHANCE}"
    rf"-([0-9a-f]{{8}})(?:-([\w-]{{{DIGEST}}})-([0-9a-f]{{{SIGNER}}})-[\w-]{{{SIGNATURE}}})?"
    r"\.(?:db\.zst|pb\.zst|json)(?:\.age)?",
    re.ASCII,
)


class BackupKind(Enum):
    """What an object contains. The values are folder names."""

    FULL = "full"
    CHANGES = "changes"
    TEST = "tests"
    DAMAGE = "damaged"


class Backup(NamedTuple):
    """An object in an archive.

    Everything up to revision ``last`` was written by ``time``, in seconds since 1970. Changes start
    after revision ``after``. ``mark`` is the checksum of their last revision, and ``crc`` that of
    the object as it is stored. Signed objects also have a ``digest``, and ``signer`` is the start
    of the public key. ``is_signed`` is set once the signature was verified with a trusted key.

    A note about a damaged object has its ``last`` and ``time``, and its ``crc`` as ``mark``.
    """

    cluster: int
    timeline: str
    kind: BackupKind
    last: int
    time: int
    after: int = 0
    mark: int = 0
    crc: int = 0
    name: str = ""
    size: int = 0
    digest: str = ""
    signer: str = ""
    is_signed: bool = False

    @property
    def label(self) -> str:
        """The name without its signature, which is enough to find the object."""
        return self.name.partition(f"-{self.digest}")[0] if self.digest else self.name

    def named(self) -> Backup:
        """Return the backup with a new, unique name. It is not signed yet."""
        place = f"{self.cluster:016x}/{self.timeline}/{self.kind.value}"
        end = f"{stamp(self.time)}-{secrets.token_hex(4)}-{self.crc:08x}"
        if self.digest:
            end += f"-{self.digest}"
        if self.kind is BackupKind.CHANGES:
            name = f"{place}/{self.after:020d}-{self.last:020d}-{self.mark:08x}-{end}.pb.zst"
        elif self.kind is BackupKind.DAMAGE:
            name = f"{place}/{self.last:020d}-{self.mark:08x}-{end}.json"
        else:
            suffix = "db.zst" if self.kind is BackupKind.FULL else "json"
            name = f"{place}/{self.last:020d}-{end}.{suffix}"
        return self._replace(name=name)


def read_name(name: str, size: int = 0) -> Backup | None:
    """Parse the name of an object. Return None if it does not have the form of a backup's name."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    cluster, timeline, kind, after, last, mark, time, crc, digest, signer = match.groups()
    try:
        written = int(datetime.fromisoformat(time).timestamp())
    except ValueError:
        return None
    if not int(after or 0) <= int(last) <= _MAX_REVISION:
        return None
    return Backup(
        int(cluster, 16),
        timeline,
        BackupKind(kind or "changes"),
        int(last),
        written,
        int(after or 0),
        int(mark or "0", 16),
        int(crc, 16),
        name,
        size,
        digest or "",
        signer or "",
    )


def new_timeline(time: float) -> str:
    """Return a name for a timeline that starts now. Timelines sort by name."""
    return f"{stamp(time)}-{secrets.token_hex(4)}"


def stamp(time: float) -> str:
    """Format a time for a name. Fractions of a second are rounded up, so that everything written
    before the actual time was also written before the time in the name."""
    return f"{datetime.fromtimestamp(ceil(time), UTC):%Y%m%dT%H%M%SZ}"


def shown(time: float) -> str:
    """Format a time for people, in a form that the commands also accept."""
    return f"{datetime.fromtimestamp(time, UTC):%Y-%m-%d %H:%M:%S}"
