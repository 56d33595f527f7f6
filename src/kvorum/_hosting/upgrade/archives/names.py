"""Parses the names of earlier archives. This module does no I/O."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Final, NamedTuple

from kvorum._operations.backup.bucket_listing import StoredObjectInfo
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind
from kvorum._operations.backup.signing import is_signed_by

_TIME: Final = r"(?:19|2\d)\d{6}T\d{6}Z"
_HEX: Final = "[0-9a-f]"
_SIGNATURE: Final = r"[\w-]{86}"
_OBJECT_PATTERN: Final = re.compile(
    rf"(?P<cluster>{_HEX}{{16}})/(?P<timeline>{_TIME}-{_HEX}{{8}})/"
    r"(?:(?P<kind>full|tests|damaged)/|changes/(?P<after>\d{20})-)(?P<last>\d{20})-"
    rf"(?:(?P<mark>{_HEX}{{8}})-)?(?P<time>{_TIME})-"
    rf"(?:(?P<sequence>\d{{1,15}})-\d{{1,15}}-{_HEX}{{4}}|{_HEX}{{8}})-(?P<crc>{_HEX}{{8}})"
    rf"(?:-(?P<digest>[\w-]{{32}})-(?P<signer>{_HEX}{{16}}|{_HEX}{{8}})-{_SIGNATURE})?"
    r"\.(?:db\.zst|pb\.zst|json)(?:\.age)?",
    re.ASCII,
)
_COPY: Final = rf"(?:\.\d{{1,15}}-{_HEX}{{8}})?"
"""Each full backup of version 3 is followed by a copy of the records, with this suffix."""
_ENDORSEMENT_PATTERN: Final = re.compile(
    rf"(\w+/keys/(?P<subject>{_HEX}{{64}})-(?P<key>{_HEX}{{64}})-{_SIGNATURE}){_COPY}", re.ASCII
)
_LINEAGE_PATTERN: Final = re.compile(
    rf"(\w+/lineage/(?P<key>{_HEX}{{64}})-(?P<subject>[\w-]{{32}})-{_SIGNATURE}){_COPY}", re.ASCII
)


class EarlierObject(NamedTuple):
    """``backup`` has the fields that today's names also have. Its sequence is 0 before version 3,
    and its digest is empty unless it is signed. A marker of damage has the ``crc`` of the damaged
    object as its ``revision_crc``."""

    backup: BackupObject
    crc: int
    stored_at: float


class SignedRecord(NamedTuple):
    """An endorsement, whose ``subject`` is the endorsed key, or a lineage record, whose ``subject``
    is the digest of its content. ``key`` claims to have signed it."""

    info: StoredObjectInfo
    signed_name: str
    key: str
    subject: str

    @property
    def is_authentic(self) -> bool:
        return is_signed_by(self.signed_name, self.key)


def parse_earlier_object(info: StoredObjectInfo) -> EarlierObject | None:
    if (match := _OBJECT_PATTERN.fullmatch(info.name)) is None:
        return None
    try:
        time = int(datetime.fromisoformat(match["time"]).timestamp())
    except ValueError:
        return None
    backup = BackupObject(
        int(match["cluster"], 16),
        match["timeline"],
        BackupObjectKind(match["kind"] or "changes"),
        int(match["last"]),
        time,
        after=int(match["after"] or 0),
        revision_crc=int(match["mark"] or "0", 16),
        name=info.name,
        size=info.size,
        digest=match["digest"] or "",
        signer=match["signer"] or "",
        sequence=int(match["sequence"] or 0),
    )
    return EarlierObject(backup, int(match["crc"], 16), info.time)


def parse_endorsement(info: StoredObjectInfo) -> SignedRecord | None:
    return _parse_record(_ENDORSEMENT_PATTERN, info)


def parse_lineage_name(info: StoredObjectInfo) -> SignedRecord | None:
    return _parse_record(_LINEAGE_PATTERN, info)


def _parse_record(pattern: re.Pattern[str], info: StoredObjectInfo) -> SignedRecord | None:
    match = pattern.fullmatch(info.name)
    return SignedRecord(info, match[1], match["key"], match["subject"]) if match else None
