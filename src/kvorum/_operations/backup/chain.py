"""What a process knows about the timeline that it is writing. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind
from kvorum._operations.backup.timelines import RestoreChain, is_after


class Chain:
    """A timeline's newest full backup, and the changes after it.

    Each takeover and each new timeline is a new object, with a new ``writer``. A task keeps the
    object with which it began, so it cannot credit its work to a later timeline.
    """

    def __init__(self, timeline: str = "", writer: str = "", *, has_full: bool = False) -> None:
        self.timeline = timeline
        self.writer = writer
        self.has_full = has_full
        """Whether the timeline has any full backup. Until then, its changes are not uploaded."""
        self.full: BackupObject | None = None
        """The full backup that a restore would start from."""
        self.pending_full: BackupObject | None = None
        """A full backup whose file is complete, but not uploaded."""
        self.archived_revision = 0
        """The last revision that is in the archive, or 0 if unknown."""
        self.last_changes: BackupObject | None = None
        """The last changes that were written to a file."""
        self.needs_changes = False
        """Whether to back up changes even if there are none, to show that the cluster runs."""
        self.has_foreign_writes = False
        """Whether a copy of the cluster has written to the timeline, which must then be left."""
        self.loss = ""
        """Which object the last check has not found."""
        self._objects: dict[str, BackupObject] = {}

    def resume(self, end: BackupObject, restorable: RestoreChain | None) -> None:
        """Continue after changes that another writer has stored, or is about to."""
        self.last_changes = end
        if restorable is not None:
            self.add_full(restorable.full)
            self.adopt(backup for backup in restorable.changes if backup.digest)
        self.archived_revision = end.last if end.digest and self.has_full else 0

    def add_collected(self, changes: BackupObject) -> None:
        previous, self.last_changes = self.last_changes, changes
        assert changes.timeline == self.timeline, (changes, self.timeline)
        assert previous is None or changes.after == previous.last, f"a gap: {previous}, {changes}"
        self.needs_changes = False

    def add_uploaded(self, changes: BackupObject) -> None:
        assert changes.timeline == self.timeline, (changes, self.timeline)
        assert self.has_full, f"{changes.name} cannot be restored without a full backup"
        self.archived_revision = changes.last
        self.adopt([changes])

    def add_full(self, full: BackupObject) -> None:
        assert (full.kind, full.timeline) == (BackupObjectKind.FULL, self.timeline), full
        self.full, self.has_full, self.pending_full = full, True, None
        self._objects = {name: one for name, one in self._objects.items() if is_after(one, full)}
        self._objects[full.name] = full

    def adopt(self, changes: Iterable[BackupObject]) -> None:
        """Expect these changes from now on, if a restore needs them."""
        for backup in changes:
            if self.full is None or is_after(backup, self.full):
                self._objects[backup.name] = backup

    def list_expected(self) -> list[BackupObject]:
        """Return what a restore of the newest revision needs."""
        return list(self._objects.values())

    @property
    def is_encrypted(self) -> bool:
        """Whether a restore of the newest revision needs a private key."""
        return any(backup.is_encrypted for backup in self._objects.values())

    def is_expected(self, backup: BackupObject) -> bool:
        return backup.name in self._objects

    @property
    def first_name(self) -> str:
        """All expected objects have a later name than this, and so have other writers' changes."""
        assert self.full is not None
        changes = (one for one in self._objects.values() if one.kind is BackupObjectKind.CHANGES)
        start = min([self.full.last, *(backup.after for backup in changes)])
        directory = f"{self.full.cluster:016x}/{self.timeline}/{BackupObjectKind.CHANGES.value}"
        return f"{directory}/{start:020d}"
