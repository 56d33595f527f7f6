"""Notices when a leader stops hearing from one of its followers, and when that one returns."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple


class ContactChange(NamedTuple):
    """``silent_since`` is a Unix time in seconds."""

    member: int
    silent_since: float
    has_returned: bool


class FollowerContacts:
    """Watches the followers that were heard at least once, so one that is joining is not lost."""

    def __init__(self) -> None:
        self._silent_since: dict[int, float | None] = {}
        self._lost: set[int] = set()

    def keep_only(self, members: Collection[int]) -> None:
        """Forget all other members."""
        self._silent_since = {
            member: since for member, since in self._silent_since.items() if member in members
        }
        self._lost.intersection_update(members)

    def observe(self, now: float, heard: Collection[int], patience: float) -> list[ContactChange]:
        """Return who has now been silent for ``patience`` seconds, and who has returned."""
        changes = []
        for member, since in self._silent_since.items():
            if since is None:
                # Counted from the first report without it, because the leader may have been frozen.
                self._silent_since[member] = now
            elif member in heard and member in self._lost:
                self._lost.remove(member)
                changes.append(ContactChange(member, since, has_returned=True))
            elif member not in heard and member not in self._lost and now - since >= patience:
                self._lost.add(member)
                changes.append(ContactChange(member, since, has_returned=False))
        self._silent_since.update(dict.fromkeys(heard))
        return changes
