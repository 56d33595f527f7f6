"""Gives earlier objects the fields of today's names. This module does no I/O."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvorum._hosting.upgrade.archives.names import EarlierObject
from kvorum._operations.backup.foreign_objects import derive_nonce, identify_copy
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind

_MILLISECONDS: Final = 1000


class Copy(NamedTuple):
    """``target`` has no name yet, and lacks its digest if the original does."""

    original: EarlierObject
    target: BackupObject

    @property
    def nonce(self) -> str:
        return derive_nonce(self.original.backup.name)


def get_writer(timeline: str) -> str:
    """Return the WRITER of a timeline's converted objects. It differs between timelines, so that a
    restore compares the revisions that two of them have."""
    return f"{zlib.crc32(timeline.encode()):08x}"


def plan_copies(originals: Sequence[EarlierObject], current: Iterable[BackupObject]) -> list[Copy]:
    """``current`` may have the copies of an interrupted conversion. They keep their numbers,
    because those depend on originals that may have been deleted since."""
    sequences = _assign_sequences(originals)
    copied = {identify_copy(backup): backup.sequence for backup in current if backup.has_data}
    copies = []
    for original in originals:
        backup = original.backup
        target = backup._replace(writer=get_writer(backup.timeline), name="", signer="")
        identity = identify_copy(target.with_new_name(derive_nonce(backup.name)))
        sequence = backup.sequence or copied.get(identity, sequences[backup.name])
        copies.append(Copy(original, target._replace(sequence=sequence)))
    return copies


def _assign_sequences(originals: Sequence[EarlierObject]) -> dict[str, int]:
    """Order the objects of versions 1 and 2 as their restores did: by time, and with a full backup
    before all changes of leases and users at its revision."""
    sequences, first_changes = dict[str, int](), dict[tuple[str, int], int]()
    counts = Counter[tuple[str, int]]()
    for backup, _, _ in sorted(originals, key=lambda one: (one.backup.time, one.stored_at)):
        rank = min(counts[backup.timeline, backup.time], _MILLISECONDS - 1)
        counts[backup.timeline, backup.time] += 1
        sequences[backup.name] = sequence = backup.time * _MILLISECONDS + rank
        if backup.kind is BackupObjectKind.CHANGES:
            first_changes.setdefault((backup.timeline, backup.last), sequence)
    for backup, _, _ in originals:
        if backup.kind is BackupObjectKind.FULL:
            own = sequences[backup.name]
            sequences[backup.name] = min(
                first_changes.get((backup.timeline, backup.last), own), own
            )
    return sequences


def plan_damage_markers(
    objects: Iterable[EarlierObject], copies: Iterable[Copy]
) -> Iterator[BackupObject]:
    """Yield a marker for each copy of an object that has failed a test."""
    marked = {
        (marker.timeline, marker.last, marker.time, marker.revision_crc)
        for marker, _, _ in objects
        if marker.kind is BackupObjectKind.CORRUPTION_MARKER
    }
    for original, target in copies:
        if (target.timeline, target.last, target.time, original.crc) in marked:
            yield target._replace(kind=BackupObjectKind.CORRUPTION_MARKER)
