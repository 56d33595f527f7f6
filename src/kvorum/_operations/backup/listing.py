"""List the objects of a cluster, and check which of them are signed with a trusted key."""

from __future__ import annotations

import asyncio
import re
import time
from collections import defaultdict
from collections.abc import Collection, Iterable
from operator import attrgetter
from typing import Final, NamedTuple

from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.bucket_listing import StoredObjectInfo
from kvorum._operations.backup.foreign_objects import (
    ForeignObject,
    exclude_copied,
    is_later_marker,
    parse_foreign_name,
)
from kvorum._operations.backup.object_names import (
    DIGEST_AND_SIGNER,
    SIGNER_LENGTH,
    BackupObject,
    BackupObjectKind,
    parse_object_name,
)
from kvorum._operations.backup.signing import ANY_KEY, NO_KEY, is_signed_by
from kvorum._operations.backup.timelines import (
    MAX_FUTURE_SKEW_SECONDS,
    Timeline,
    group_into_timelines,
)

KEYS_DIRECTORY: Final = "keys"
LINEAGE_DIRECTORY: Final = "lineage"
MAX_UNVERIFIED: Final = 1_000_000
"""Maximum number of objects to accept without verification, at about 500 bytes of memory each,
unless the cluster has no key. Anyone with write access to the archive can add more."""
MAX_UNTRUSTED: Final = 10_000
"""Maximum number of timelines, markers, records and keys to keep without a trusted signature."""
_MAX_VERIFIED: Final = 200_000
"""Maximum number of verified signatures to remember, at about 70 bytes each."""
_KEY_PATTERN: Final = re.compile(rf"\w+/{KEYS_DIRECTORY}/([0-9a-f]{{64}})-[0-9a-f]{{8}}", re.ASCII)
_RECORD_PATTERN: Final = re.compile(
    rf"\w+/{LINEAGE_DIRECTORY}/[0-9a-f]{{8}}(?:-(\d{{20}}))?{DIGEST_AND_SIGNER}\.json",
    re.ASCII,
)


class ListedRecord(NamedTuple):
    """A lineage record with the key that has signed it, or a published key."""

    info: StoredObjectInfo
    key: str
    digest: str = ""


class BackupListing:
    """The objects of one cluster in an archive. ``verified`` is `Archive.verified`."""

    def __init__(self, cluster: int, keys: Collection[str], verified: set[int]) -> None:
        self.cluster = cluster
        self.trusted: list[BackupObject] = []
        self.timelines: list[Timeline] = []
        """The trusted backups, once the listing is complete."""
        self.records: list[ListedRecord] = []
        """The trusted lineage records."""
        self.untrusted_records: list[ListedRecord] = []
        self.public_keys: list[ListedRecord] = []
        self.last_stored_at = 0.0
        """When the store received the newest trusted backup, by the store's clock."""
        self.untrusted_choice = 0
        """The number of the latest choice without a trusted signature."""
        self.has_unknown_key = False
        self.example = ""
        """The name of any object where backups belong, even if it cannot be used."""
        self.has_later_format = False
        self._foreign: list[ForeignObject] = []
        self._keys = keys
        self._keys_by_prefix = defaultdict[str, list[str]](list)
        for key in keys:
            self._keys_by_prefix[key[:SIGNER_LENGTH]].append(key)
        self._verified = verified
        self._unverified_count = 0
        self._untrusted: dict[tuple[str, str], BackupObject] = {}
        self._markers: list[BackupObject] = []

    @property
    def untrusted(self) -> list[BackupObject]:
        """Of the other backups, the last ones of each timeline. Their origin is unknown."""
        return list(dict.fromkeys(self._untrusted.values()))

    @property
    def untrusted_markers(self) -> list[BackupObject]:
        """Corruption markers can only make Kvorum offer fewer backups, and retain more. Test
        results count for encrypted backups, because whoever tests them may lack the signing key."""
        is_encrypted = any(backup.is_encrypted for backup in self.trusted)
        return [m for m in self._markers if is_encrypted or m.kind is not BackupObjectKind.TEST]

    @property
    def foreign(self) -> list[ForeignObject]:
        """The backups of other releases that have no trusted copy."""
        return exclude_copied(self._foreign, self.trusted)

    def add_objects(self, page: Iterable[StoredObjectInfo]) -> None:
        for info in page:
            if is_in_timeline(info.name):
                self.example = info.name
            if backup := parse_object_name(info.name, info.size):
                if (key := self._find_key(info.name, backup.signer)) is None:
                    self._add_untrusted(backup, info.time)
                    continue
                self.trusted.append(backup._replace(signer=key))
                if backup.has_data:
                    self.last_stored_at = max(self.last_stored_at, info.time)
            elif match := _RECORD_PATTERN.fullmatch(info.name):
                if (key := self._find_key(info.name, match[3] or "")) is not None:
                    self.records.append(ListedRecord(info, key, match[2]))
                elif match[1]:
                    number = min(int(match[1]), int(info.time * 1000) + 1000)
                    self.untrusted_choice = max(self.untrusted_choice, number)
                elif len(self.untrusted_records) < MAX_UNTRUSTED:
                    self.untrusted_records.append(ListedRecord(info, ANY_KEY, match[2]))
            elif (match := _KEY_PATTERN.fullmatch(info.name)) and (
                len(self.public_keys) < MAX_UNTRUSTED or match[1] in self._keys
            ):
                self.public_keys.append(ListedRecord(info, match[1]))
            elif foreign := parse_foreign_name(info.name, info.time):
                if len(self._foreign) >= MAX_UNVERIFIED:
                    foreign = max(foreign, self._foreign.pop())
                self._foreign.append(foreign)
            elif is_later_marker(info.name):
                self.has_later_format = True

    def _find_key(self, name: str, signer: str) -> str | None:
        """Return the trusted key that has signed a name, if any."""
        for key in self._keys_by_prefix.get(signer, ()) if signer else ():
            # Python salts its string hashes per process, so an attacker cannot construct a name
            # with the same hash as another.
            if hash((name, key)) in self._verified:
                return key
            time.sleep(0)  # verifying takes 0.1 ms, and the event loop needs the interpreter, too
            if is_signed_by(name, key):
                self._verified.add(hash((name, key)))
                return key
        key = ANY_KEY if signer else NO_KEY
        if key not in self._keys:
            return None
        self._unverified_count += 1
        return key if self._unverified_count <= MAX_UNVERIFIED or len(self._keys) == 1 else None

    def _add_untrusted(self, backup: BackupObject, stored_at: float) -> None:
        if not backup.has_data:
            if len(self._markers) < MAX_UNTRUSTED:
                self._markers.append(backup)
            return
        self.has_unknown_key |= bool(backup.signer)
        # A forged date in the future would make an object the newest one forever.
        latest = int(stored_at + MAX_FUTURE_SKEW_SECONDS)
        backup = backup._replace(
            time=min(backup.time, latest), sequence=min(backup.sequence, latest * 1000)
        )
        timeline = backup.timeline if len(self._untrusted) < MAX_UNTRUSTED else ""
        for order in ("last", "time", "sequence"):
            candidates = backup, self._untrusted.get((timeline, order), backup)
            self._untrusted[timeline, order] = max(candidates, key=attrgetter(order))


def is_in_timeline(name: str) -> bool:
    """Whether an object is where backups belong, even if this release cannot parse its name."""
    return name.count("/") > 2


async def list_backups(
    archive: Archive, cluster: int, keys: Collection[str], *, after: str = "", within: str = ""
) -> BackupListing:
    """List a cluster's directory, or the one ``within`` it, except for the names up to ``after``.
    Raises BackupError."""
    if len(archive.verified) > _MAX_VERIFIED:
        archive.verified = set()
    listing = BackupListing(cluster, keys, archive.verified)
    async for page in archive.list_object_pages(f"{cluster:016x}/{within}".rstrip("/"), after):
        await asyncio.to_thread(listing.add_objects, page)
    # Two days of changes have about 35,000 names, which would block the event loop for 50 ms.
    listing.timelines = await asyncio.to_thread(group_into_timelines, listing.trusted)
    return listing
